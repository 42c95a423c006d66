"""The stub enforces the rules of NCCL's and CUDA's C interfaces. The cases are in scripts/api_rules.py."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cuda import hardware
from tests.cuda.lane import TIMEOUT_S
from tests.cuda.stub import build

SCRIPT = Path(__file__).parent / "scripts" / "api_rules.py"

pytestmark = pytest.mark.skipif(not hardware.uses_stub(), reason="needs the stub")


def run(case: str, messages: Path) -> int:
    environment = os.environ | build.environment(messages) | {"CUDA_VISIBLE_DEVICES": "0,1"}
    return subprocess.call([sys.executable, SCRIPT, *case.split()], env=environment, timeout=TIMEOUT_S)


@pytest.mark.parametrize(
    ("case", "rule"),
    [
        ("poll_a_launch_from_two_threads", "two threads polled"),
        ("interrupt_a_group launch", "two threads called"),
        ("interrupt_a_group abort", "two threads called"),
        ("query_after_abort", "during or after"),
        ("launch_after_destroy", "during or after"),
        ("revoke_during_a_launch", "revoked during a launch"),
    ],
)
def test_forbidden_call_ends_the_process(tmp_path: Path, case: str, rule: str) -> None:
    assert run(case, tmp_path) == -signal.SIGABRT
    [violation] = build.take_violations(tmp_path)
    assert rule in violation


@pytest.mark.parametrize(
    "case",
    [
        "threads_may_take_turns",
        "setup_waits_for_all_ranks",
        "setup_waits_behind_the_only_queue",
        "only_an_abort_may_follow_an_unfinished_launch",
        "first_launches_wait_for_the_peer 1",
        "first_launches_wait_for_the_peer 0",
        "a_variable_makes_launches_block",
        "an_empty_collective_waits_for_nobody",
        "mismatched_collectives_hang",
        "grouped_aborts_do_not_block_each_other",
        "connections_take_device_memory",
        "unequal_variable_blocks_the_setup NCCL_RUNTIME_CONNECT=0",
        "unequal_variable_blocks_collectives NCCL_PROTO=Simple",
        "unequal_variable_is_reconciled NCCL_NVLS_ENABLE=0",
        "unequal_variable_is_reconciled NCCL_CUMEM_ENABLE=0",
        "freeing_waits_for_the_device",
        "registered_ranges_are_separate",
        "the_driver_opens_a_kernels_file",
        "forked_children_keep_a_dead_ranks_memory",
    ],
)
def test_rule_holds(tmp_path: Path, case: str) -> None:
    assert run(case, tmp_path) == 0
