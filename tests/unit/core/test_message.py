"""The rules that events declare through their base classes."""

import dataclasses
from types import SimpleNamespace

import pytest

from keepstep.core import events
from keepstep.core.message import AgentEvent, Event, GenerationEvent, WorkerEvent, message
from keepstep.errors import InvariantError
from keepstep.wire import registry


def declared(base):
    classes = [cls for cls in vars(events).values() if dataclasses.is_dataclass(cls)]
    return {cls for cls in classes if issubclass(cls, base)}


def names(classes):
    return {cls.__name__ for cls in classes}


def test_agents_may_not_send_requests_or_the_controllers_own_findings():
    assert names(declared(Event) - declared(AgentEvent)) >= {
        *("MigrationRequested", "DrainRequested", "UndrainRequested", "BackfillAdded", "BackfillRemoved"),
        *("AgentJoined", "AgentLost", "AgentDisconnected", "LinkMeasured", "Progressed", "SignalSeen"),
        *("PersistFailed", "PersistResumed", "StopRequested", "Ticked"),
    }


def test_workers_may_not_send_their_agents_findings():
    assert names(declared(AgentEvent) - declared(WorkerEvent)) >= {
        *("WorkerExited", "WorkerSuspected", "BackfillEnded", "LeaveAnnounced", "NodeSignalled"),
        *("NodeProgressed", "NodeRecoveryPlanned", "NodeResumed", "HealthSeen", "ReachabilityChanged"),
        *("ProbeAnswered", "CheckpointCommitted", "CheckpointsFound"),
    }


def test_every_event_of_an_agent_has_a_wire_tag():
    assert declared(AgentEvent) <= registry.TAGS.keys()


@pytest.mark.parametrize(("base", "name"), [(WorkerEvent, "worker"), (GenerationEvent, "generation")])
def test_events_have_the_field_that_their_base_class_promises(base, name):
    for cls in declared(base):
        assert name in {field.name for field in dataclasses.fields(cls)}, cls


def test_two_classes_cannot_share_a_tag():
    @message("Ticked")
    class Other:
        pass

    with pytest.raises(InvariantError, match="Other and Ticked both have the wire tag Ticked"):
        registry._by_tag(events, SimpleNamespace(Other=Other))
