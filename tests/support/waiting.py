"""`wait_until`, with which tests poll for a condition, and its form for coroutines."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def wait_until(
    condition: Callable[[], T | None],
    timeout_s: float,
    what: str = "a condition",
    *,
    poll_s: float = 0.02,
    ended: Callable[[], object] = lambda: False,
    details: Callable[[], object] = lambda: "",
    ignoring: tuple[type[Exception], ...] = (),
    error: type[Exception] = AssertionError,
) -> T:
    """Call `condition` until its result is true, and return that result.

    Args:
        what: Completes "waited 5 s for ...".
        ended: Returns whether waiting has become pointless, usually because a process has exited. The condition
            is checked once more after that, since the process may have met it just before.
        details: Returns the rest of the failure message, such as a log.
        ignoring: Exceptions of `condition` that mean "not yet".
        error: The exception to raise on timeout, or if `ended` is true.
    """
    deadline_s, ignored = time.monotonic() + timeout_s, None
    while True:
        has_ended = ended()
        try:
            if result := condition():
                return result
        except ignoring as caught:
            ignored = caught
        if has_ended:
            raise error(f"a process ended during the wait for {what}\n{details()}") from ignored
        if time.monotonic() > deadline_s:
            raise error(f"waited {timeout_s:g} s for {what}\n{details()}") from ignored
        time.sleep(poll_s)


async def wait_until_async(
    condition: Callable[[], T | None],
    timeout_s: float = 20.0,
    what: str = "a condition",
    *,
    poll_s: float = 0.01,
    details: Callable[[], object] = lambda: "",
) -> T:
    """Like `wait_until`, but lets the event loop run between the calls."""
    deadline_s = time.monotonic() + timeout_s
    while not (result := condition()):
        if time.monotonic() > deadline_s:
            raise AssertionError(f"waited {timeout_s:g} s for {what}\n{details()}")
        await asyncio.sleep(poll_s)
    return result
