"""Cache a slow query, so that any number of open pages costs the job a bounded share of time."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Hashable
from typing import Generic, TypeVar

from keepstep.errors import KeepstepError

T = TypeVar("T")

log = logging.getLogger(__name__)


class UnavailableError(KeepstepError):
    """A feed has no current value."""


class Feed(Generic[T]):
    """Loads a value on request in a background thread, one load at a time.

    Args:
        interval_s: The shortest pause between loads.
        backoff: Also pause this many times as long as the last load took.
        max_pause_s: The limit of that pause.
    """

    def __init__(
        self, load: Callable[[], T], *, interval_s: float, backoff: float, max_pause_s: float = 60.0
    ) -> None:
        self._load, self._interval_s, self._backoff, self._max_pause_s = (
            load,
            interval_s,
            backoff,
            max_pause_s,
        )
        self._changed = threading.Condition()
        self._loading = False
        self._due_s = 0.0
        self._key: Hashable = None
        self._value: T | None = None
        self._error = "still loading"

    def get(self, key: Hashable = None, *, patience_s: float) -> T:
        """Return the value, after loading it again if the pause is over or `key` has changed.

        If loading takes longer than `patience_s`, it continues, and the previous value is returned.

        Raises:
            UnavailableError: If the last load failed, or the first has not finished.
        """
        deadline_s = time.monotonic() + patience_s
        with self._changed:
            while True:
                if not self._loading and (key != self._key or time.monotonic() >= self._due_s):
                    self._loading, self._key = True, key
                    threading.Thread(target=self._refresh, daemon=True).start()
                for_this_key = key == self._key
                done = self._changed.wait_for(lambda: not self._loading, deadline_s - time.monotonic())
                if for_this_key or not done:
                    break
            if self._value is None:
                raise UnavailableError(self._error)
            return self._value

    def _refresh(self) -> None:
        began_s, value, error = time.monotonic(), None, ""
        try:
            value = self._load()
        except (KeepstepError, OSError) as failure:
            error = str(failure)
        except Exception as failure:  # such as an answer from another version; other panels continue
            error = f"unexpected data: {failure!r}"
            if error != self._error:
                log.exception("the dashboard could not load a document")
        now_s = time.monotonic()
        pause_s = max(self._interval_s, min(self._backoff * (now_s - began_s), self._max_pause_s))
        with self._changed:
            self._value, self._error, self._loading, self._due_s = value, error, False, now_s + pause_s
            self._changed.notify_all()
