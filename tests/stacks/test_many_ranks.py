"""A job of many real ranks trains torchtitan's gpt-oss with FSDP2 and expert parallelism, and loses a node.

It has eight nodes of four ranks and a spare node, and needs about 15 GB. KEEPSTEP_TEST_SHAPE=8x8 gives each node
eight ranks, for twice the memory, and 2x2 is enough for debugging.
"""

from __future__ import annotations

import dataclasses
import os

import pytest

from tests.stacks.test_torchtitan import inputs, titan
from tests.transparent.harness import Kill, assert_equivalent, run_baseline, run_protected

NODES, RANKS_PER_NODE = map(int, os.environ.get("KEEPSTEP_TEST_SHAPE", "8x4").split("x"))
RANKS = NODES * RANKS_PER_NODE
TIMEOUT_S = 1500

pytestmark = [pytest.mark.integration, pytest.mark.timeout(2 * TIMEOUT_S + 120)]


def test_gpt_oss_equals_torchrun_after_the_loss_of_a_node(tmp_path):
    model = f"--model.name gpt_oss --parallelism.expert_parallel_degree {RANKS_PER_NODE}"
    job = dataclasses.replace(
        titan(model, 9), ranks=RANKS, nodes=NODES, inputs=inputs(RANKS), timeout_s=TIMEOUT_S
    )
    baseline = run_baseline(tmp_path / "baseline", job)
    loss = Kill(6, ranks=(RANKS_PER_NODE,), at="reduced", node=True)
    outcome = run_protected(tmp_path / "protected", job, [loss])
    assert_equivalent(baseline, outcome)
    (incident,) = outcome.incidents
    lost_ranks = set(range(RANKS_PER_NODE, 2 * RANKS_PER_NODE))
    assert lost_ranks <= set(map(int, incident["rebuilt_from_mirrors"])), outcome.describe()
