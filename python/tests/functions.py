"""Functions that the tests call on workers."""

import os
import subprocess
import time


def same(*values, **named):
    return [list(values), named] if named or len(values) != 1 else values[0]


def slow_first(number):
    time.sleep(0.3 if number == 0 else 0)
    return number


def raises(number):
    raise ValueError(f"bad genome {number}")


def dies(number):
    os.write(2, b"out of luck\n")
    os._exit(9)


def notes(path):
    with open(path, "a") as file:
        file.write("x")


def forever(path):
    """Notes its process; without a path it ends."""
    if path is None:
        return
    with open(path, "a") as file:
        file.write(f"{os.getpid()}\n")
    time.sleep(600)


def hangs_once(path):
    """The first call with a path does not end."""
    if path is not None and not os.path.exists(path):
        forever(path)
    return path


def prints(number):
    print("not an answer")
    return number


def reads(number):
    """Starts a program that takes all of its standard input."""
    return [number, subprocess.run(["cat"], capture_output=True, check=True).stdout.decode()]


def minus(x, y):
    return x - y


class Scaled:
    @staticmethod
    def by(factor, number):
        return factor * number

    def own(self):
        return self

    @classmethod
    def name(cls, number):
        return f"{cls.__name__} {number}"


class Doubled(Scaled):
    pass
