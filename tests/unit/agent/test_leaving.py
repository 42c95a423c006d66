"""A node that leaves a job with checkpoints stays for the last save only if that may need it."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from keepstep.agent.agent import Agent

RANK = 0
FENCED_RANK = 1
SPARE = 2


@pytest.mark.parametrize(
    ("worker", "mirror_usage", "is_needed"),
    [(RANK, {}, True), (FENCED_RANK, {}, True), (SPARE, {0: 4096}, True), (SPARE, {}, False)],
)
def test_node_is_needed_for_a_rank_or_a_mirror(worker, mirror_usage, is_needed):
    agent = Mock(_workers=[SimpleNamespace(number=worker)])
    agent._announcements.newest.generation.members = (RANK,)
    agent._announcements.why_fenced = {FENCED_RANK: "it was replaced"}.get
    agent._peers.mirrors.store.usage.return_value = mirror_usage
    assert Agent._may_hold_state(agent) == is_needed
