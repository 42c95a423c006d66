"""Learn whether a rank changes its own state after the commit barrier, as a weight average does."""

from __future__ import annotations


class LateChanges:
    """Decides which records of a step may lack such changes.

    Args:
        expected: Assume late changes before seeing one.
    """

    def __init__(self, *, expected: bool) -> None:
        self.seen = False
        self.after_barrier = expected  # the record taken at the barrier may be incomplete
        self._after_block: bool | None = None  # None until a late change has been located

    @property
    def after_block(self) -> bool:
        """Whether the record taken at the end of ``with step`` may be incomplete."""
        return self._after_block is not False

    def note(self, *, in_block: bool | None) -> None:
        """Note a late change. ``in_block`` is None if no record was taken at the end of the block."""
        self.seen = self.after_barrier = True
        if in_block is not None:
            self._after_block = self._after_block or not in_block
