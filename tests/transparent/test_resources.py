"""Nothing piles up in a rank: neither garbage with each step, nor descriptors and threads with each recovery."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.transparent.harness import Job, run_protected

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]


@pytest.mark.parametrize(("layout", "steps"), [("ddp", 1020), ("fsdp", 220)])
def test_steps_leave_no_garbage(tmp_path: Path, layout: str, steps: int) -> None:
    outcome = run_protected(tmp_path, Job("resources.py", [layout, str(steps), "64"], spares=0))
    assert outcome.exit_code == 0 and "protection off" not in outcome.console, outcome.describe()
    assert [json.loads(text) for text in outcome.files().values()] == [{}, {}]
