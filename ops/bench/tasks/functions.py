"""Functions that the benchmark submits."""

import time


def same(value):
    return value


def wait(seconds):
    time.sleep(seconds)
