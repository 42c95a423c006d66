"""Makes DataLoader iterators with worker processes, and loaders that prefetch in threads, restorable. See README.md.

Tests: `tests/unit/transparent/loaders/` and `tests/transparent/test_data.py` and `test_buffers.py`.
"""

from keepstep.transparent.loaders.patches import install
from keepstep.transparent.loaders.rules import after_restore, before_restore, read_ahead_of_switch
from keepstep.transparent.loaders.scope import without_exit_waits

__all__ = ["after_restore", "before_restore", "install", "read_ahead_of_switch", "without_exit_waits"]
