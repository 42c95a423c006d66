"""Compress a Chrome trace of `torch.profiler` to a size that can be attached to a report."""

from __future__ import annotations

import gzip
import json
from pathlib import Path

MAX_BYTES = 15_000_000
FIRST_CUTOFF_US = 2.0


def compress_timeline(source: Path, max_bytes: int = MAX_BYTES) -> Path:
    """Replace `source` with SOURCE.gz. While that is too large, leave out ever longer Python calls.

    Other events are always kept. The trace's key `shortestPythonCallUs` says what is missing.
    """
    text = source.read_bytes()
    packed = gzip.compress(text, compresslevel=6)
    if len(packed) > max_bytes:
        trace = json.loads(text.decode(errors="replace"), strict=False)
        calls = [event for event in trace["traceEvents"] if event.get("cat") == "python_function"]
        others = [event for event in trace["traceEvents"] if event.get("cat") != "python_function"]
        cutoff_us = FIRST_CUTOFF_US
        while len(packed) > max_bytes and calls:
            calls = [call for call in calls if call.get("dur", 0) >= cutoff_us]
            trace |= {"traceEvents": others + calls, "shortestPythonCallUs": cutoff_us}
            packed = gzip.compress(json.dumps(trace, separators=(",", ":")).encode(), compresslevel=6)
            cutoff_us *= 4
    target = source.with_name(f"{source.name}.gz")
    target.write_bytes(packed)
    source.unlink()
    return target
