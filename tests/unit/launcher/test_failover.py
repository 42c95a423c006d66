"""Losing the controller's role costs its node no rank."""

import asyncio
import time
from unittest.mock import AsyncMock, Mock

import pytest

from keepstep import clock
from keepstep.core.events import AgentDisconnected
from keepstep.exit_codes import EXIT_INTERNAL, EXIT_TEMPFAIL
from keepstep.launcher import failover, head
from keepstep.ledger.store import Ledger


def new_controller(monkeypatch, answer, connected=()):
    """Return a controller that has probed the node of its predecessor, which was last heard a day ago."""
    monkeypatch.setattr(failover, "RECONNECT_WAIT_S", 0)
    monkeypatch.setattr(failover, "probe", AsyncMock(return_value=answer))
    controller = Mock(nodes=connected, status=lambda most: {"published": 0})
    state = Mock(embedded_node="node0", gone_since_s=time.monotonic() - 86400)
    asyncio.run(failover._report_previous_node(state, "127.0.0.1:1", controller))
    return controller


@pytest.mark.parametrize("answer", ["silent", "reached"])
def test_unreachable_or_frozen_node_is_only_reported_as_absent(monkeypatch, answer):
    controller = new_controller(monkeypatch, answer)
    controller.lose_agent.assert_not_called()
    (event,) = controller.report.call_args.args
    assert isinstance(event, AgentDisconnected) and event.first_evidence_s <= clock.running_s() - 86399


def test_node_whose_launcher_has_exited_is_lost(monkeypatch):
    assert new_controller(monkeypatch, "refused").lose_agent.call_args.args[0] == "node0"


def test_node_that_has_rejoined_is_not_reported(monkeypatch):
    assert not new_controller(monkeypatch, "refused", connected=("node0",)).method_calls


def test_restarted_successor_is_told_from_a_new_one(tmp_path):
    with Ledger(tmp_path / "ledger") as ledger:
        ledger.append("note", {"about": "controller", "seat": "node1", "term": 2})
        assert [failover._has_led(ledger.entries(), term) for term in (2, 3)] == [True, False]


@pytest.mark.parametrize(
    ("code", "has_stepped_down", "followers", "stop_signals", "is_kept"),
    [
        pytest.param(EXIT_TEMPFAIL, True, ("a", "b"), 0, True, id="superseded or without a majority"),
        pytest.param(EXIT_TEMPFAIL, True, ("a", "b"), 1, False, id="told to stop"),
        pytest.param(EXIT_TEMPFAIL, False, ("a", "b"), 0, False, id="the job has ended"),
        pytest.param(EXIT_INTERNAL, False, ("a", "b"), 0, True, id="crashed"),
        pytest.param(EXIT_INTERNAL, False, (), 0, False, id="crashed without failover"),
    ],
)
def test_agent_stays_if_another_controller_can_lead(code, has_stepped_down, followers, stop_signals, is_kept):
    job = Mock(_node_exit=None, _stop_signals=stop_signals, _embedded_agent=Mock(ended=None))
    job._ledger.kinds_written = set()
    job.controller.replicator = Mock(has_stepped_down=has_stepped_down, quorum=Mock(followers=followers))
    head._Job._keep_agent_if_replaceable(job, code)
    assert (job._node_exit is not None) == job._embedded_agent.expect_remote_controller.called == is_kept
