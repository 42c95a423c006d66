"""Snapshots and their decoded form."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.transparent.problems import Problem


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The result of a capture.

    Attributes:
        pages: Self-contained together. An unchanged page is the same object as in the last snapshot.
        site: Identifies the call stack. Equal across processes.
        problems: If there are any, the snapshot cannot be restored.
        native: Keys, stable within this process, of the reachable objects that a restore cannot build.
    """

    pages: tuple[bytes, ...]
    site: str
    problems: tuple[Problem, ...]
    native: frozenset[int]


class Image:
    """A decoded snapshot."""

    site: str


def decode(pages: Sequence[bytes]) -> Image:
    """Decode authenticated pages."""
    raise NotImplementedError


def differences(a: Image, b: Image) -> list[str]:
    """Return the paths at which two images differ."""
    raise NotImplementedError
