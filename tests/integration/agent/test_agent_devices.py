"""A worker keeps its own device and CPUs, whichever rank it is given."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

import pytest

from keepstep.core.events import WorkerExited

pytestmark = pytest.mark.integration

SHOW = """
import os
from keepstep.worker.session.rank_environment import set_rank_environment
set_rank_environment(0)
print(os.environ["LOCAL_RANK"], os.environ["CUDA_VISIBLE_DEVICES"])
"""
OPEN_DRIVER = """
from keepstep.worker.process import local_rank
local_rank.cuda_driver_is_initialized = lambda: True
"""


def run_on_slot_2(node: Any, code: str, **options: Any) -> tuple[str, str]:
    async def scenario() -> tuple[str, str]:
        async with node(code, **options) as n:
            await n.start(2, idle=False)
            assert (await n.event(WorkerExited, worker=2)).status == 0, n.logs()
            return n.log(2).strip(), (n.run_dir / "logs" / "worker-2.stderr").read_text()

    return asyncio.run(scenario())


def test_local_rank_always_selects_the_slots_device(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2")
    narrow = 'os.environ["CUDA_VISIBLE_DEVICES"] = os.environ["LOCAL_RANK"]'
    assert run_on_slot_2(node, SHOW + narrow + SHOW) == ("0 2,1,0\n0 2", "")


def test_warning_when_the_driver_is_already_open(
    node: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6")
    shown, warning = run_on_slot_2(node, OPEN_DRIVER + SHOW)
    assert shown == "2 4,5,6" and "rank 0 now has LOCAL_RANK=2 instead of 0" in warning


def test_virtual_local_rank(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6")
    monkeypatch.setenv("KEEPSTEP_LOCAL_RANK_IS_VIRTUAL", "1")
    assert run_on_slot_2(node, SHOW) == ("0 6", "")


@pytest.mark.parametrize("preload", ["", "json"])
def test_worker_is_bound_to_its_slots_cpus(node: Any, tmp_path: Path, preload: str) -> None:
    allowed, script = os.sched_getaffinity(0), tmp_path / "cpus.py"
    script.write_text("import os; print(*os.sched_getaffinity(0))")
    config = {"cpus": {2: frozenset({max(allowed)})}}
    shown, _ = run_on_slot_2(node, "", config=config, script=str(script), launch="script", preload=preload)
    assert shown == str(max(allowed)) and os.sched_getaffinity(0) == allowed
