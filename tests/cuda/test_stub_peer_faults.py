"""With its switch, the stub faults the peers of a rank that leaves a transfer. The cases are in scripts/api_rules.py."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cuda import hardware
from tests.cuda.lane import TIMEOUT_S
from tests.cuda.stub import build
from tests.cuda.stub.peer_faults import NVML_MOCK, PeerFault, read_faults, switch_on
from tests.cuda.test_stub_rules import SCRIPT
from tests.support.waiting import wait_until

CONTAINED = 226
CAUSES = {"kill": "signal", "exit": "exit", "exit_at_once": "exit", "abort": "abort", "revoke": "abort"}
POLL_NVML = """
import subprocess, sys
from keepstep.monitor.source import Place
from keepstep.monitor.sources.nvml import NvmlSource
source = NvmlSource(Place("first", slots=8))
source.start()
subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL)
for signal in (*source.poll(0.0), *source.poll(1.0)):
    if signal.severity != "info":
        print(signal.slot, signal.code)
"""

pytestmark = pytest.mark.skipif(not hardware.uses_stub(), reason="needs the stub")


def run(case: str, folder: Path, *, through: tuple[str, ...] = (), **variables: str) -> list[int]:
    """Return the numbers that the case has printed."""
    environment = os.environ | build.environment(folder) | switch_on(folder / "faults") | variables
    done = subprocess.run(
        [*through, sys.executable, SCRIPT, *case.split()],
        env=environment | {"CUDA_VISIBLE_DEVICES": "2,5"},
        stdout=subprocess.PIPE,
        timeout=TIMEOUT_S,
        start_new_session=True,
    )
    return [int(word) for word in done.stdout.split()]


@pytest.mark.parametrize("operation", ["all_reduce", "send"])
@pytest.mark.parametrize("how", CAUSES)
def test_leaving_a_transfer_faults_the_peer(tmp_path: Path, how: str, operation: str) -> None:
    culprit, error = run(f"peer_leaves {how} moving {operation}", tmp_path)
    assert error == CONTAINED
    assert read_faults(tmp_path / "faults") == [PeerFault(CAUSES[how], culprit, "first", frozenset({2, 5}))]


@pytest.mark.parametrize("moment", ["waiting", "finished"])
@pytest.mark.parametrize("how", CAUSES)
def test_leaving_at_another_moment_is_safe(tmp_path: Path, how: str, moment: str) -> None:
    _, error = run(f"peer_leaves {how} {moment}", tmp_path)
    assert error == 0
    assert read_faults(tmp_path / "faults") == []


def test_nodes_share_no_nvlink(tmp_path: Path) -> None:
    _, error = run("peer_leaves kill finished all_reduce second", tmp_path, CUDA_STUB_TRANSFER_MS="600000")
    assert error == 0
    assert not list((tmp_path / "faults").iterdir())


def test_a_kill_can_wait_for_a_transfer(tmp_path: Path) -> None:
    culprit, error = run("peer_kills_itself_in_a_transfer", tmp_path, CUDA_STUB_TRANSFER_MS="0")
    assert error == CONTAINED
    assert [(fault.cause, fault.pid) for fault in read_faults(tmp_path / "faults")] == [("signal", culprit)]


def test_a_fault_without_survivors_is_recorded(tmp_path: Path) -> None:
    run("all_ranks_are_killed_in_a_transfer", tmp_path)
    faults = wait_until(lambda: read_faults(tmp_path / "faults"), TIMEOUT_S, "the end of both ranks")
    assert [fault.cause for fault in faults] == ["signal", "signal"]


@pytest.mark.parametrize(("node", "gpus"), [("first", (2, 5)), ("second", ())])
def test_the_mock_of_nvml_reports_each_xid_once(tmp_path: Path, node: str, gpus: tuple[int, ...]) -> None:
    numbers = run(
        "peer_leaves kill moving",
        tmp_path,
        through=(sys.executable, "-c", POLL_NVML),
        PYTHONPATH=build.prepend("PYTHONPATH", NVML_MOCK, build.ROOT),
        CUDA_STUB_NODE=node,
    )
    reported = sorted(zip(numbers[::2], numbers[1::2], strict=True))
    assert reported == [(gpu, xid) for gpu in gpus for xid in (94, 108, 137, 145)]
