"""How a drill ends, and how it tells the spare that started it. Must not import torch."""

from __future__ import annotations

import json
import os
import signal
from dataclasses import asdict, dataclass
from typing import Literal, NoReturn

MAX_DETAIL = 600  # characters; keeps an encoded outcome within a pipe's buffer


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a drill. One that was "skipped" proves nothing either way, and is tried again."""

    result: Literal["passed", "failed", "skipped"]
    detail: str = ""
    step: int = 0

    def to_bytes(self) -> bytes:
        """Serialize the outcome."""
        return json.dumps(asdict(self) | {"detail": self.detail[:MAX_DETAIL]}).encode()

    @classmethod
    def from_bytes(cls, data: bytes) -> Outcome | None:
        """Parse the output of `to_bytes`. Returns None if it is incomplete."""
        try:
            return cls(**json.loads(data))
        except (ValueError, TypeError):
            return None


class Reporter:
    """The drill's end of the socket that connects it to the spare."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._pid = os.getpid()

    def finish(self, outcome: Outcome) -> NoReturn:
        """Report `outcome` and end the drill. The script's exit handlers and finalizers must not run."""
        try:
            os.write(self._descriptor, outcome.to_bytes())
        finally:
            self._kill()

    def exit_with_spare(self) -> NoReturn:
        """Block until the spare has exited, and end the drill."""
        try:
            os.read(self._descriptor, 1)
        finally:
            self._kill()

    def _kill(self) -> NoReturn:
        os.killpg(self._pid, signal.SIGKILL)  # the drill leads a process group, with its loader workers
        os._exit(1)
