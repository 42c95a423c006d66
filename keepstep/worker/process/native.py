"""`fast_checks`: the optional C extension with the inner loops of the checks that run at every step.

Each of its functions has a version in Python, which is used without the extension and defines the result.
"""

from __future__ import annotations

import importlib
from typing import Any

fast_checks: Any  # None without the extension
try:
    fast_checks = importlib.import_module("keepstep.worker.process.fast_checks")
except ImportError:
    fast_checks = None
