"""The executor against a real cluster: run by `cargo test -p evoring-tests --test programs`.

Alone: `EVORING=target/debug/evoring PYTHONPATH=python python3 -m unittest discover python/tests`.
"""

import concurrent.futures
import functools
import gc
import os
import pathlib
import tempfile
import time
import unittest

import evoring
import functions
import slow_import

FOLDER = pathlib.Path(__file__).parent
# Of a call of the shared pool; what shall end before is waited for half as long.
LIMIT_S = 20


class Calls(unittest.TestCase):
    """All calls share one pool, as those of a program do."""

    @classmethod
    def setUpClass(cls):
        cls.pool = evoring.Executor(FOLDER, workers=2, timeout=LIMIT_S)

    @classmethod
    def tearDownClass(cls):
        cls.pool.shutdown()

    def test_results_keep_their_order(self):
        self.assertEqual(list(self.pool.map(functions.slow_first, range(500))), list(range(500)))
        self.assertEqual(list(self.pool.map(functions.same, "ab", [1, 2])), [[["a", 1], {}], [["b", 2], {}]])
        self.assertEqual(list(self.pool.map(functions.same, [])), [])

    def test_values_come_back_as_they_went(self):
        for value in (None, True, 0.1, 1 << 70, "é\n\"x\"", [1, [2.5, None]], {"a": {"b": []}}, "x" * 300_000):
            self.assertEqual(self.pool.submit(functions.same, value).result(), value)
        self.assertEqual(self.pool.submit(functions.same, 1, named="x").result(), [[1], {"named": "x"}])

    def test_bound_arguments_and_methods(self):
        doubled = functools.partial(functions.Scaled.by, 2)
        self.assertEqual(list(self.pool.map(doubled, [3, 4])), [6, 8])
        self.assertEqual(self.pool.submit(functions.Doubled.name, 1).result(), "Doubled 1")

    def test_arrays(self):
        try:
            import numpy
        except ImportError:
            self.skipTest("no numpy")
        sent = numpy.arange(60_000, dtype="float32").reshape(3, -1)
        got = self.pool.submit(functions.same, sent).result()
        self.assertTrue(got.dtype == sent.dtype and (got == sent).all())
        self.assertEqual(self.pool.submit(functions.same, numpy.int64(3)).result(), 3)
        with self.assertRaisesRegex(TypeError, "dtype of numbers"):
            self.pool.submit(functions.same, numpy.array([object()]))

    def test_prints_are_no_answers(self):
        self.assertEqual(list(self.pool.map(functions.prints, range(20))), list(range(20)))

    def test_programs_of_calls_read_nothing(self):
        self.assertEqual(list(self.pool.map(functions.reads, range(50))), [[number, ""] for number in range(50)])

    def test_arguments_of_scipy_come_last(self):
        wrapper = type("_FunctionWrapper", (), {"__module__": "scipy._lib._util", "f": staticmethod(functions.minus), "args": (3,)})
        self.assertEqual(list(self.pool.map(wrapper(), [10, 20])), [7, 17])

    def test_callbacks_may_call(self):
        answers = []
        calls = self.pool.submit(functions.same, 4)
        calls.add_done_callback(lambda call: answers.append(self.pool.submit(os.path.basename, f"a/{call.result()}").result))
        wait_for(lambda: answers)
        self.assertEqual(answers[0](), "4")

    def test_an_error_is_that_of_its_call(self):
        with self.assertRaisesRegex(evoring.EvaluationError, "(?s)ValueError: bad genome 3.*functions.py"):
            self.pool.submit(functions.raises, 3).result()
        with self.assertRaisesRegex(evoring.EvaluationError, "out of luck"):
            self.pool.submit(functions.dies, 3).result()
        self.assertEqual(self.pool.submit(functions.same, 5).result(), 5)

    def test_what_has_no_name_is_refused_at_once(self):
        with self.assertRaisesRegex(TypeError, "top of a module"):
            self.pool.submit(lambda: 1)
        with self.assertRaisesRegex(TypeError, "belongs to an object"):
            self.pool.submit(functions.Scaled().own)
        with self.assertRaisesRegex(TypeError, "cannot travel"):
            self.pool.submit(functions.same, open)

    def test_a_cancelled_call_ends(self):
        with tempfile.TemporaryDirectory() as folder:
            path = os.path.join(folder, "pids")
            call = self.pool.submit(functions.forever, path)
            process = wait_for(lambda: os.path.exists(path) and pathlib.Path(path).read_text().strip())
            self.assertTrue(call.cancel() and call.cancelled())
            concurrent.futures.wait([call])
            wait_for(lambda: not os.path.exists(f"/proc/{process}"), LIMIT_S / 2)

    def test_a_map_gives_up_in_time(self):
        with self.assertRaises(concurrent.futures.TimeoutError):
            list(self.pool.map(time.sleep, [10, 10], timeout=0.2))

    def test_a_map_runs_also_if_nobody_reads_it(self):
        with tempfile.TemporaryDirectory() as folder:
            path = pathlib.Path(folder, "notes")
            self.pool.map(functions.notes, [str(path)] * 100)
            gc.collect()
            wait_for(lambda: path.exists() and path.read_text() == "x" * 100)
            wait_for(lambda: not self.pool._maps)

    def test_a_map_that_is_left_ends(self):
        with tempfile.TemporaryDirectory() as folder:
            path = os.path.join(folder, "pids")
            results = self.pool.map(functions.forever, [None, path])
            self.assertIsNone(next(results))
            process = wait_for(lambda: os.path.exists(path) and pathlib.Path(path).read_text().strip())
            results.close()
            wait_for(lambda: not os.path.exists(f"/proc/{process}"), LIMIT_S / 2)


class Options(unittest.TestCase):
    def test_time_limit_and_substitute(self):
        with evoring.Executor(FOLDER, workers=1, timeout=0.5) as pool:
            with self.assertRaisesRegex(TimeoutError, "over 0.5 s"):
                pool.submit(time.sleep, 20).result()
            self.assertEqual(pool.submit(slow_import.same, 1).result(), 1)
        with evoring.Executor(FOLDER, workers=1, on_error=float("inf"), retries=0) as pool:
            self.assertEqual(list(pool.map(functions.raises, [1, 2])), [float("inf")] * 2)
        with self.assertRaisesRegex(RuntimeError, "after shutdown"):
            pool.submit(functions.same, 1)

    def test_a_slow_call_runs_twice_on_request(self):
        with tempfile.TemporaryDirectory() as folder, evoring.Executor(FOLDER, workers=2, speculate=True) as pool:
            paths = [os.path.join(folder, "mark")] + [None] * 20
            self.assertEqual(list(pool.map(functions.hangs_once, paths, timeout=60)), paths)

    def test_results_outlive_the_pool(self):
        with evoring.Executor(FOLDER, workers=2) as pool:
            results = pool.map(functions.same, range(30_000))
        self.assertEqual(list(results), list(range(30_000)))

    def test_shutdown_can_cancel_all(self):
        pool = evoring.Executor(FOLDER, workers=1)
        results, call = pool.map(time.sleep, [100] * 3), pool.submit(time.sleep, 100)
        pool.shutdown(cancel_futures=True)
        self.assertTrue(call.cancelled())
        with self.assertRaises(concurrent.futures.CancelledError):
            next(results)

    def test_what_workers_lack_is_named_first(self):
        with evoring.Executor(None, workers=1, on_error=0.0) as pool:
            with self.assertRaisesRegex(ModuleNotFoundError, "cannot import 'functions'"):
                pool.submit(functions.same, 1)

    def test_wrong_settings(self):
        for wrong, words in (({"gpus": 2}, "gpus: expected"), ({"python": "python9"}, "python9.*was not found")):
            with self.assertRaisesRegex((evoring.ClusterError, ModuleNotFoundError), words):
                with evoring.Executor(FOLDER, workers=1, **wrong) as pool:
                    pool.submit(functions.same, 1).result()


def wait_for(look, seconds=60):
    """Waits until something is seen."""
    end = time.monotonic() + seconds
    while not (seen := look()):
        if time.monotonic() > end:
            raise AssertionError("waited for nothing")
        time.sleep(0.02)
    return seen


if __name__ == "__main__":
    unittest.main()
