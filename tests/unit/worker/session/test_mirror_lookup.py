"""A replacement finds its own or a shared mirror, and leaves it unchanged while its replicas read it."""

from __future__ import annotations

from unittest import mock

import pytest

from keepstep.core.actions import Announce
from keepstep.core.types import Course, Generation
from keepstep.worker.process.connections.peer_client import PeerDirectory
from keepstep.worker.session.recovery import mirror_lookup


def test_lookup_outlasts_an_outage_of_the_former_node(monkeypatch) -> None:
    monkeypatch.setattr(mirror_lookup, "timeout_s", lambda *_: 60.0)
    session = mock.MagicMock(rank=0, directory=PeerDirectory(mock.Mock(node="new")))
    generation = Generation(number=1, ranks=(1,))
    session.directory.note(
        Announce(generation=generation, reason="", mirrors={0: "new"}, former_mirrors={0: "old"})
    )
    outage = [True] * 3
    session.copying.wait.return_value = False
    session.mirrors.is_unreachable = lambda node, rank: node == "old" and outage and outage.pop()
    session.mirrors.lookup = lambda *_, **__: [] if outage else [mock.Mock(node="old")]
    mirror_lookup.MirrorLookup(session, usable=lambda _: ["step 5"]).before_vote()
    assert session.machine.mirrored == ("step 5",)


def replica_session(rank: int, courses=(Course.REBUILD,) * 3) -> mock.MagicMock:
    """Return the session of one of three replicas that share the mirror of rank 0."""
    session = mock.MagicMock(rank=rank, generation_number=1, directory=PeerDirectory(mock.Mock(node="a")))
    generation = session.machine.generation = Generation(number=1, ranks=(3, 4, 5))
    session.machine.recovery_plan.courses = dict(zip(generation.ranks, courses, strict=True))
    session.directory.note(
        Announce(generation=generation, reason="", mirrors={0: "a"}, mirror_owners={1: 0, 2: 0})
    )
    session.mirrors.lookup.return_value = [mock.Mock(node="a")]
    return session


@pytest.mark.parametrize(("rank", "fencing_generation"), [(0, 1), (2, None)])
def test_only_the_owners_successor_fences_a_shared_mirror(rank: int, fencing_generation: int | None) -> None:
    session = replica_session(rank)
    lookup = mirror_lookup.MirrorLookup(session, usable=lambda _: ["step 5"])
    lookup.before_vote()
    assert session.mirrors.lookup.call_args.args == (0, fencing_generation)
    assert (session.machine.mirrored, lookup.is_own) == (("step 5",), rank == 0)


def test_successor_does_not_fence_a_replica_that_may_stash() -> None:
    session = replica_session(0)
    mirror_lookup.MirrorLookup(session, usable=lambda _: []).before_vote(awaits_stash=True)
    assert session.mirrors.lookup.call_args.args == (0, None)


def test_owner_waits_for_the_keys_of_the_replicas_that_rebuild() -> None:
    courses = (Course.REBUILD, Course.RECEIVE, Course.REBUILD)
    owner = replica_session(0, courses)
    replica = replica_session(2, courses)
    mirror_lookup.MirrorLookup(owner).finish_reading()
    mirror_lookup.MirrorLookup(replica).finish_reading()
    assert [call.args[0] for call in owner.store.get_within.mock_calls] == [
        replica.store.set.call_args.args[0]
    ]
    replica.store.get_within.assert_not_called()


def test_owner_goes_on_after_one_timeout() -> None:
    session = replica_session(0)
    session.is_changing_generation = False
    session.store.get_within.side_effect = TimeoutError("too slow")
    mirror_lookup.MirrorLookup(session).finish_reading()
    assert session.store.get_within.call_count == 1
    assert "may not have finished reading the mirror: too slow" in session.log.call_args.args[0]
