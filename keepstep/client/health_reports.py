"""Submit a health report through a node's drop directory."""

from __future__ import annotations

import json
import os
import secrets
import time
from pathlib import Path
from typing import Any

from keepstep.errors import UsageError


def drop_report(directory: Path, body: dict[str, Any]) -> None:
    """Write a report atomically, so that the agent never reads a partial file."""
    name = f"{time.time_ns()}-{os.getpid()}-{secrets.token_hex(2)}"
    hidden = directory / f".{name}"
    try:
        hidden.write_text(json.dumps(body))
        hidden.rename(directory / f"{name}.json")
    except OSError as error:
        raise UsageError(f"cannot write to {directory}: {error.strerror}") from None
