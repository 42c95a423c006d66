"""Whom the guarantee report blames for a script that exits without a process group."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.integration.jobs import keepstep, run_job

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]


@pytest.mark.parametrize(
    ("code", "is_scripts_fault"),
    [
        ("raise ValueError('a typo')", True),
        ("open('/dev/full', 'wb', buffering=0).write(b'0')", False),
        ("open('/proc/self/mem', 'rb').read(1)", False),
        (
            "try: open('/proc/self/mem', 'rb').read(1)\nexcept OSError as error: raise SystemExit(error)",
            False,
        ),
    ],
    ids=["typo", "full disk", "I/O error", "caught"],
)
def test_disk_error_without_a_process_group_is_not_the_scripts_fault(
    tmp_path: Path, code: str, is_scripts_fault: bool
) -> None:
    (tmp_path / "train.py").write_text(code)
    job = run_job(tmp_path / "run", [str(tmp_path / "train.py")], ranks=1)
    assert job.status == 1, job.output
    [failure] = json.loads(keepstep("guarantee", "report", "--json", str(tmp_path / "run")))["incidents"]
    assert (failure["cause"] == "software of the user") == is_scripts_fault, failure
    assert failure["supported"] != is_scripts_fault
