"""Python's file functions as they were before any patch, for the sandbox's own use."""

from __future__ import annotations

import io
import sys
from types import SimpleNamespace
from typing import TYPE_CHECKING

from keepstep.patching.builtin_functions import unredirected

# Namespaces rather than modules, because patches spread to the globals of all modules.
if TYPE_CHECKING:
    import posix
else:
    posix = SimpleNamespace(
        **{name: unredirected(value) for name, value in vars(sys.modules["posix"]).items()}
    )
files = SimpleNamespace(open=unredirected(io.open))

__all__ = ["files", "posix"]
