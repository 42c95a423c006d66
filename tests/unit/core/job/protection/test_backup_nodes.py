"""Nodes that were silent during an announcement hold backups again once they respond."""

import pytest

from keepstep.core.actions import Announce
from keepstep.core.events import BackupMissed, HeartbeatMissed, HeartbeatResumed
from tests.unit.core.cluster import cluster
from tests.unit.core.harness import of


@pytest.mark.parametrize(("nodes", "silent"), [("ab", "b"), ("abc", "c"), ("abc", "bc")])
def test_returning_nodes_hold_backups_again(nodes, silent):
    job = cluster(dict.fromkeys(nodes, 1), world_size=len(nodes), shards="x" * len(nodes))
    state = job.machine.state

    def backups_of(node):
        known = state.broadcast.known
        return {known.keepers.get(node), known.second_keepers.get(node)} - {None}

    for node in silent:
        job.send(HeartbeatMissed(node=node, silent_s=1.0))
    job.send(BackupMissed(worker=0, reason="no acknowledgement"))
    job.advance_time(1.0)
    assert backups_of("a").isdisjoint(silent)
    for node in silent:
        job.send(HeartbeatResumed(node=node))
    job.advance_time(1.0)
    for node in nodes:
        assert backups_of(node) == set(nodes) - {node}
    assert not of(Announce, job.advance_time(1.0))
