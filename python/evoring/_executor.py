"""The executor: a child process `evoring pipe` talks to the cluster, this module to that process."""

from __future__ import annotations

import atexit
import base64
import concurrent.futures
import functools
import json
import os
import pathlib
import queue
import re
import shutil
import subprocess
import sys
import threading
import time
import types
import weakref
from typing import Any, Callable, Iterable, Iterator, Mapping, Optional, Union

from . import _serve

_SERVER = ".evoring/serve.py"
_ANSWER = re.compile(rb"(\d+)([=!~?])(.*)", re.DOTALL)
_RAISE: Any = object()
# Marks of answers that will not come, beside those that the other process writes.
_LOST, _CANCELLED = b"-", b"x"
# In place of an answer that was taken.
_TAKEN = (b"", b"")


class ClusterError(RuntimeError):
    """The cluster cannot be reached, or has refused or ended the work."""


class EvaluationError(RuntimeError):
    """A call gave no value: the function raised, or its process died. The message has the traceback."""


def _program() -> str:
    """The command line program: of the checkout that this was installed from, else the one on the path."""
    try:
        from ._programs import FOLDER  # type: ignore[import-not-found]

        built = os.path.join(FOLDER, "evoring")
    except ImportError:
        built = ""
    found = os.environ.get("EVORING") or (built if os.path.exists(built) else shutil.which("evoring"))
    if not found:
        raise ClusterError("the program `evoring` was not found: put its folder on the PATH, or name it with EVORING=/path/to/evoring")
    return found


def _reference(function: Callable, pickles: bool) -> "tuple[str, tuple, tuple, dict]":
    """A name that a worker can import, and arguments that are bound already: before and behind those of a call."""
    arguments, last, keywords = (), (), {}
    while True:
        if isinstance(function, functools.partial):
            arguments, keywords = function.args + arguments, {**function.keywords, **keywords}
            function = function.func
        elif type(function).__module__ == "scipy._lib._util" and hasattr(function, "f"):
            # SciPy wraps what it gives to `workers`, and calls f(x, *args).
            last = tuple(getattr(function, "args", None) or ()) + last
            function = function.f
        else:
            break
    if pickles:
        import cloudpickle

        return "pickle:" + base64.b64encode(cloudpickle.dumps(function)).decode(), arguments, last, keywords
    owner = getattr(function, "__self__", None)
    if owner is not None and not isinstance(owner, (type, types.ModuleType)):
        raise TypeError(f"{function!r} belongs to an object, which stays here: use a function that takes what it needs, or Executor(pickle=True)")
    module, name = getattr(function, "__module__", None), getattr(function, "__qualname__", None)
    if isinstance(owner, type):
        # A class method of a base class would get that class.
        module, name = owner.__module__, f"{owner.__qualname__}.{function.__name__}"
    if module == "__main__":
        file = getattr(sys.modules["__main__"], "__file__", None)
        if not file:
            raise TypeError(f"{function!r} was defined in a notebook or a shell: put it into a file and import it, or use Executor(pickle=True)")
        module = pathlib.Path(file).stem
    if not module or not name or "<" in name:
        raise TypeError(f"{function!r} has no name that a worker could import: define it at the top of a module, or use Executor(pickle=True)")
    return f"{module}:{name}", arguments, last, keywords


class _Future(concurrent.futures.Future):
    """Can be cancelled as long as it has no result: the cluster then stops what runs."""

    def __init__(self, pool: "Executor", number: int, is_check: bool):
        super().__init__()
        self._pool, self._number, self._is_check = weakref.ref(pool), number, is_check

    def cancel(self) -> bool:
        if not super().cancel():
            return False
        pool = self._pool()
        if pool and pool._forget(self._number):
            self.set_running_or_notify_cancel()
        return True


class _Results:
    """Results of one `map`, decoded by whoever takes them."""

    def __init__(self, first: int, count: int):
        self.first, self.end = first, first + count
        self.answers: "list[Optional[tuple[bytes, bytes]]]" = [None] * count
        # Answers that have not come.
        self.left = count
        self.arrived = threading.Condition()

    def open(self) -> "list[int]":
        """Numbers of the calls without an answer."""
        return [self.first + index for index, answer in enumerate(self.answers) if answer is None]

    def answer_rest(self, mark: bytes, text: bytes) -> None:
        """Answers all that have no answer yet."""
        with self.arrived:
            self.answers = [(mark, text) if answer is None else answer for answer in self.answers]
            self.arrived.notify_all()

    def take(self, index: int, deadline: Optional[float]) -> "tuple[bytes, bytes]":
        answer = self.answers[index]
        if answer is None:
            with self.arrived:
                while self.answers[index] is None:
                    left = None if deadline is None else deadline - time.monotonic()
                    if left is not None and left <= 0:
                        raise concurrent.futures.TimeoutError("the results did not come in time")
                    self.arrived.wait(left)
            answer = self.answers[index]
        self.answers[index] = _TAKEN
        assert answer is not None
        return answer


class Executor(concurrent.futures.Executor):
    """A `concurrent.futures.Executor` whose calls run on a cluster.

    Without a cluster (`cluster=`, the variable EVORING_CLUSTER, or one that `evoring local` started on this
    machine) it starts one and stops it in the end.

    project   Folder with the functions' modules. It is sent as it is now, without what `.gitignore` names.
    workers   Calls at once, where a cluster is started; as many as there are processors if not given.
    python    Interpreter on the workers; this one if not given.
    cpus      Threads that libraries are told to use in each call.
    gpus      1 if each call needs a GPU: CUDA_VISIBLE_DEVICES names it.
    memory    Most memory of a call, as "2 GB".
    timeout   Most seconds of a call, which is killed then; its result is a TimeoutError.
    retries   Further attempts if the process of a call dies.
    speculate Run slow calls a second time where slots are idle; the first result counts.
    env       Variables of the calls' environment.
    on_error  What a failed call has as its result, instead of raising.
    pickle    Send functions as cloudpickle does: also those of notebooks, and lambdas.
    progress  Show a bar in `map` (needs tqdm).
    """

    def __init__(
        self,
        project: Union[str, os.PathLike, None] = ".",
        *,
        cluster: Optional[str] = None,
        workers: Optional[int] = None,
        python: Optional[str] = None,
        cpus: int = 1,
        gpus: int = 0,
        memory: Optional[str] = None,
        timeout: Optional[float] = None,
        retries: int = 1,
        speculate: bool = False,
        env: Optional[Mapping[str, str]] = None,
        on_error: Any = _RAISE,
        pickle: bool = False,
        progress: bool = False,
        name: str = "python",
    ):
        if "EVORING_CALL" in os.environ:
            raise RuntimeError("a worker that imports your module would start a cluster: create the Executor below `if __name__ == \"__main__\":`")
        if progress:
            import tqdm  # noqa: F401 - missed here, and not once calls are on their way
        self._on_error, self._pickles, self._progress = on_error, pickle, progress
        program = {"cpus": cpus, "retries": retries, "env": dict(env or {}), "memory": memory, "timeout": timeout}
        settings = {
            "name": name,
            "command": [python or sys.executable, "-u", _SERVER],
            "project": None if project is None else os.path.abspath(project),
            "files": [[_SERVER, pathlib.Path(_serve.__file__).read_text()]],
            "program": {key: value for key, value in program.items() if value is not None},
            "gpus": gpus,
            "speculate": bool(speculate),
            "workers": workers or len(os.sched_getaffinity(0)),
        }
        command = [_program(), "pipe"] + (["--cluster", cluster] if cluster else [])
        # A group of its own: Ctrl-C is for this process, which then ends the other.
        self._child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
        # Held while calls are numbered and written. The thread that reads never takes it.
        self._lock = threading.RLock()
        self._next = 0
        self._futures: "dict[int, _Future]" = {}
        self._maps: "list[_Results]" = []
        self._modules: "set[str]" = set()
        self._failure: Optional[ClusterError] = None
        self._is_shut = False
        self._write(json.dumps(settings).encode() + b"\n")
        line = self._child.stdout.readline()  # type: ignore[union-attr]
        if not line.startswith(b"#"):
            self._child.communicate()
            raise ClusterError(_message(line))
        self.job = json.loads(line[1:])["job"]
        self._settled: "queue.SimpleQueue[Union[None, list[int], tuple[_Future, bytes, bytes]]]" = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read, name="evoring-read", daemon=True)
        self._reader.start()
        # Callbacks of futures may take their time, or make calls of their own.
        self._settler = threading.Thread(target=self._settle, name="evoring-settle", daemon=True)
        self._settler.start()
        atexit.register(self._at_exit)

    def submit(self, fn: Callable, /, *args: Any, **kwargs: Any) -> concurrent.futures.Future:
        name, bound, last, keywords = _reference(fn, self._pickles)
        self._check(name)
        line = _serve.encode([name, bound + args + last, {**keywords, **kwargs}]).encode()
        return self._send(line)

    def map(  # type: ignore[override]
        self, fn: Callable, *iterables: Iterable, timeout: Optional[float] = None, chunksize: int = 1
    ) -> Iterator[Any]:
        """As `map`, with all calls at once; results come in the order of the arguments."""
        deadline = None if timeout is None else time.monotonic() + timeout
        name, bound, last, keywords = _reference(fn, self._pickles)
        calls = list(zip(*iterables))
        if not calls:
            return iter(())
        self._check(name)
        head, tail = f"[{_serve.encode(name)},", f",{_serve.encode(keywords)}]\n"
        encode = _serve.encode
        lines = "".join([head + encode(bound + call + last) + tail for call in calls])
        with self._lock:
            self._refuse_if_over()
            results = _Results(self._next, len(calls))
            self._next += len(calls)
            self._maps.append(results)
            self._write(lines.encode())
        if self._failure:
            self._fail(self._failure)
        return self._results(results, len(calls), deadline)

    def _results(self, results: _Results, count: int, deadline: Optional[float]) -> Iterator[Any]:
        order: Iterable[int] = range(count)
        if self._progress:
            from tqdm.auto import tqdm

            order = tqdm(order, total=count)
        taken = 0
        try:
            for index in order:
                mark, text = results.take(index, deadline)
                taken += 1
                yield self._value(mark, text)
        finally:
            # Any thread may be the one that ends it, the reading one too, so the lock is left to another.
            self._leave(results)
            if taken < count:
                # Nobody will ask for the rest.
                self._settled.put(results.open())

    def _leave(self, results: _Results) -> None:
        try:
            self._maps.remove(results)
        except ValueError:
            pass

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        with self._lock:
            is_first = not self._is_shut
            self._is_shut = True
            waiting = list(self._futures.values())
        if cancel_futures:
            for future in waiting:
                future.cancel()
            for results in tuple(self._maps):
                self._give_up(results.open())
                results.answer_rest(_CANCELLED, b"")
            waiting = []
        if wait:
            self._end(waiting, is_first)
        else:
            # The last results are taken by a thread of their own.
            threading.Thread(target=self._end, args=(waiting, is_first), daemon=True).start()

    def _end(self, waiting: "list[_Future]", is_first: bool) -> None:
        concurrent.futures.wait(waiting)
        if is_first:
            with self._lock:
                self._write(b".\n")
        self._child.wait()
        self._reader.join()
        if threading.current_thread() is not self._settler:
            self._settler.join()
        with self._lock:
            self._abandon()
        atexit.unregister(self._at_exit)

    def _at_exit(self) -> None:
        # What nobody waits for any more ends with this process: its end of the pipe says so.
        self._abandon()
        self._child.wait()

    def _abandon(self) -> None:
        try:
            self._child.stdin.close()  # type: ignore[union-attr]
        except BrokenPipeError:
            pass

    def _check(self, name: str) -> None:
        """Finds out whether workers can import a module, before the first call of one of its functions."""
        module = name.partition(":")[0]
        if module == "pickle" or module in self._modules:
            return
        try:
            self._send(_serve.encode([module, [], {}]).encode(), is_check=True).result()
        except EvaluationError as error:
            raise ModuleNotFoundError(
                f"the workers cannot import {module!r}: {error}\nInstall what is missing there, name another interpreter with Executor(python=...), or the folder of your modules with project=..."
            ) from None
        self._modules.add(module)

    def _send(self, line: bytes, is_check: bool = False) -> _Future:
        with self._lock:
            self._refuse_if_over()
            future = _Future(self, self._next, is_check)
            self._futures[self._next] = future
            self._next += 1
            self._write(line + b"\n")
        if self._failure:
            # It came behind the check above, and nobody else would answer.
            self._fail(self._failure)
        return future

    def _refuse_if_over(self) -> None:
        if self._is_shut:
            raise RuntimeError("cannot schedule new futures after shutdown")
        if self._failure:
            raise self._failure

    def _write(self, data: bytes) -> None:
        try:
            self._child.stdin.write(data)  # type: ignore[union-attr]
            self._child.stdin.flush()  # type: ignore[union-attr]
        except (BrokenPipeError, ValueError):
            # It has ended, and its last words are read by the other thread.
            pass
        except BaseException:
            # Interrupted: half a line may have gone, and no answer could be told from another's.
            self._failure = ClusterError("interrupted while calls were sent: make another Executor")
            self._abandon()
            raise

    def _forget(self, number: int) -> bool:
        """Gives up a call; whether it was open."""
        is_open = self._futures.pop(number, None) is not None
        if is_open:
            self._give_up([number])
        return is_open

    def _give_up(self, numbers: "list[int]") -> None:
        if numbers:
            with self._lock:
                self._write(b"".join(b"-%d\n" % number for number in numbers))

    def _value(self, mark: bytes, text: bytes, is_check: bool = False) -> Any:
        if mark == b"=":
            return _serve.decode(text.decode())
        if mark == _CANCELLED:
            raise concurrent.futures.CancelledError()
        said = json.loads(text)
        if mark == _LOST:
            raise ClusterError(said)
        if self._on_error is not _RAISE and not is_check:
            return self._on_error
        if mark == b"~":
            raise TimeoutError(said)
        if mark == b"!":
            kind, message, trace = said
            raise EvaluationError(f"{kind}: {message}\n\n{trace}")
        raise EvaluationError(said)

    def _read(self) -> None:
        output = self._child.stdout
        assert output is not None
        begun: "list[bytes]" = []
        last = b""
        while chunk := os.read(output.fileno(), 1 << 20):
            begun.append(chunk)
            if b"\n" not in chunk:
                continue
            *lines, rest = b"".join(begun).split(b"\n")
            begun = [rest]
            touched = set()
            for line in lines:
                found = _ANSWER.match(line)
                if not found:
                    last = line
                    continue
                number, mark, text = int(found[1]), found[2], found[3]
                future = self._futures.pop(number, None)
                if future is not None:
                    self._pass_on(future, mark, text)
                    continue
                # A copy: other threads begin and end maps.
                for results in tuple(self._maps):
                    if results.first <= number < results.end:
                        results.answers[number - results.first] = (mark, text)
                        results.left -= 1
                        if results.left == 0:
                            # Whoever reads them has them, and perhaps nobody does.
                            self._leave(results)
                        touched.add(results)
                        break
            for results in touched:
                with results.arrived:
                    results.arrived.notify_all()
        output.close()
        self._fail(ClusterError(_message(last)))
        self._settled.put(None)

    def _pass_on(self, future: _Future, mark: bytes, text: bytes) -> None:
        # Whoever waits for a check may be a callback, which the other thread runs.
        if future._is_check:
            self._set(future, mark, text)
        else:
            self._settled.put((future, mark, text))

    def _settle(self) -> None:
        while (settled := self._settled.get()) is not None:
            if isinstance(settled, list):
                self._give_up(settled)
            else:
                self._set(*settled)

    def _set(self, future: _Future, mark: bytes, text: bytes) -> None:
        if not future.set_running_or_notify_cancel():
            return
        try:
            value = self._value(mark, text, future._is_check)
        except Exception as error:
            future.set_exception(error)
        else:
            future.set_result(value)

    def _fail(self, failure: ClusterError) -> None:
        """Tells everybody who waits that nothing will come."""
        self._failure = self._failure or failure
        text = json.dumps(str(self._failure)).encode()
        while self._futures:
            try:
                _, future = self._futures.popitem()
            except KeyError:
                break
            self._set(future, _LOST, text)
        for results in tuple(self._maps):
            results.answer_rest(_LOST, text)


def _message(line: bytes) -> str:
    """What the other process said last."""
    if line.startswith(b"!"):
        return json.loads(line[1:])["message"]
    return "the connection to the cluster has ended"
