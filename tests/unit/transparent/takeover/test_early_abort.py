"""A blocked survivor aborts only with the consent of all others, and trusts its tensors only with checksums."""

from __future__ import annotations

import threading
from collections import Counter
from types import SimpleNamespace
from unittest import mock

import pytest

from keepstep import gpu_waits
from keepstep.exit_codes import EXIT_RESTART_IN_PLACE
from keepstep.transparent.collectives.operations.log import CollectiveLog
from keepstep.transparent.takeover import early_abort
from keepstep.worker.session.watchers import stall_watch
from tests.support.waiting import wait_until

OLD = SimpleNamespace(number=0, ranks=(0, 1, 2))
NEW = SimpleNamespace(number=1, members=(0, 3, 2))
CONSENTS = "early-abort/consents/0"


class CountingStore:
    def __init__(self) -> None:
        self.values = Counter()
        self.polls = 0
        self.connect = self.close = self.set = mock.Mock()

    def add(self, key: str, amount: int) -> int:
        self.polls += not amount
        self.values[key] += amount
        return self.values[key]


@pytest.fixture
def survivor(monkeypatch):
    parts = mock.Mock(store=CountingStore())
    parts.session.world_size = 3
    parts.session.machine = SimpleNamespace(attempt=None, generation=NEW, next_generation=None)
    parts.session.checkpoints.emergency_save_due = False
    parts.session.link.welcome.timeouts = {"members": 60, "abort": 60}
    parts.reconnector.has_bypassed_log = True
    parts.reconnector.nccl_generations.return_value = [OLD]
    monkeypatch.setattr(early_abort, "AgentStore", lambda prefix: parts.store)
    monkeypatch.setattr(early_abort, "hold_script", parts.hold_script)
    monkeypatch.setattr(early_abort, "LIMIT_S", 0.0)
    monkeypatch.setattr(early_abort, "_POLL_S", 0.001)
    parts.abort = early_abort.EarlyAbort(parts.session, parts.reconnector, parts.tensors, parts.mirror)
    yield parts
    parts.abort.end()


def block_until_aborted(survivor) -> None:
    survivor.abort.begin()
    aborts = survivor.reconnector.abort_old_communicators
    with gpu_waits.watched():
        wait_until(lambda: survivor.store.polls > 2, 10, "the request")
        assert not aborts.called
        survivor.store.add(CONSENTS, 1)
        wait_until(lambda: aborts.called, 10, "the abort")


@pytest.mark.parametrize(
    ("is_direct", "attempt", "is_held"), [(True, None, True), (False, None, False), (True, "complete", False)]
)
def test_only_a_script_with_open_direct_collectives_is_held(survivor, is_direct, attempt, is_held) -> None:
    survivor.reconnector.has_bypassed_log = is_direct
    survivor.session.machine.attempt = attempt
    block_until_aborted(survivor)
    assert survivor.hold_script.called == is_held


def test_survivor_consents_once_per_generation(survivor) -> None:
    survivor.reconnector.has_bypassed_log = False
    survivor.abort.answer_peers(NEW, survivor.store)
    block_until_aborted(survivor)
    assert survivor.store.values[CONSENTS] == 2


@pytest.mark.parametrize(
    ("own", "mirrored", "is_trusted"),
    [(True, None, True), (None, True, True), (False, True, False), (None, False, False), (None, None, False)],
)
def test_tensors_need_matching_checksums_after_an_abort(survivor, own, mirrored, is_trusted) -> None:
    survivor.tensors.serving.matches_update.return_value = own
    survivor.mirror.matches_update.return_value = mirrored
    block_until_aborted(survivor)
    [why_damaged] = survivor.tensors.serving.check_with.call_args.args
    assert (why_damaged({}) is None) == is_trusted


def test_survivor_restarts_without_an_abort_if_a_peer_never_consents(survivor) -> None:
    survivor.session.link.welcome.timeouts["members"] = 0.01
    survivor.abort.begin()
    with gpu_waits.watched():
        wait_until(lambda: survivor.session.terminate.call_args, 10, "the exit")
    assert not survivor.reconnector.abort_old_communicators.called
    assert survivor.session.terminate.call_args.kwargs == {"status": EXIT_RESTART_IN_PLACE}


def test_survivor_restarts_if_the_abort_does_not_free_its_gpu(survivor) -> None:
    survivor.session.link.welcome.timeouts["abort"] = 0.01
    survivor.store.add(CONSENTS, 1)
    survivor.abort.begin()
    with gpu_waits.watched():
        wait_until(lambda: survivor.session.terminate.call_args, 10, "the exit")
    assert survivor.reconnector.abort_old_communicators.called
    assert survivor.session.terminate.call_args.kwargs == {"status": EXIT_RESTART_IN_PLACE}


def test_recovery_waits_for_a_delivery_under_a_deadline() -> None:
    log = CollectiveLog()
    recovery = threading.Thread(target=log.save_buckets)
    with log.lock, log.delivering():
        recovery.start()
        wait_until(lambda: gpu_waits.longest_s() > 0.01, 10, "the watched wait")
    recovery.join()
    assert gpu_waits.longest_s() == 0


def test_heartbeat_does_not_wait_for_a_blocked_gpu(monkeypatch) -> None:
    monkeypatch.setattr(stall_watch, "INTERVAL_S", 0.01)
    unblocked = threading.Event()
    watch = stall_watch.StallWatch(SimpleNamespace(groups=SimpleNamespace(can_retry=unblocked.wait)))
    assert not watch._can_retry()
    unblocked.set()
    wait_until(watch._can_retry, 10, "the answer")
