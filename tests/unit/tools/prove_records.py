"""Helper for tests that inspect the runs of `keepstep prove`."""

from __future__ import annotations

from pathlib import Path

from keepstep.tools.prove.record import RunRecord


def read_record(run_dir: Path, *, ignored: frozenset[str] = frozenset()) -> RunRecord:
    """Read the record of a finished run."""
    record = RunRecord(run_dir, ignored=ignored)
    record.poll()
    return record
