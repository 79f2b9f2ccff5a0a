"""Waiting for conditions, and repeating work meanwhile. No check depends on how fast the machine is."""

import threading
import time
from contextlib import contextmanager, suppress
from http.client import HTTPException

# Seconds. Only a test that fails waits so long.
PATIENCE = 300
REQUEST_ERRORS = (OSError, HTTPException)
BEGAN = time.monotonic()


def say(text):
    print(f"{time.monotonic() - BEGAN:4.0f}s {text}\n", end="")


def until(what, condition):
    """Returns the first true result of `condition`. A request that fails counts as false."""
    deadline = time.monotonic() + PATIENCE
    last = None
    while time.monotonic() < deadline:
        try:
            if last := condition():
                return last
        except REQUEST_ERRORS as error:
            last = error
        time.sleep(1)
    raise AssertionError(f"gave up waiting for {what}; last result: {last!r}")


def spawn(function, *args):
    thread = threading.Thread(target=function, args=args, daemon=True)
    thread.start()
    return thread


@contextmanager
def repeating(action, pause, threads=1):
    """Repeats `action` in the background, whether its requests succeed or not."""
    done = threading.Event()

    def repeat():
        while not done.wait(pause):
            with suppress(*REQUEST_ERRORS):
                action()

    workers = [spawn(repeat) for _ in range(threads)]
    try:
        yield
    finally:
        done.set()
        for worker in workers:
            worker.join()
