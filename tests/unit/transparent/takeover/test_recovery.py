"""The recovery thread's effects and their order, for each way in which a rank restarts, waits or replays.

The state machine, the recovery plan and `TransparentMirror` are real. All other parts record their calls.
"""

from __future__ import annotations

import contextlib
import json
import zlib
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest

from keepstep.core.types import Attempt, Generation, Lineage, Vote
from keepstep.core.worker import events
from keepstep.core.worker.machine import WorkerMachine
from keepstep.core.worker.phase import WorkerPhase
from keepstep.core.worker.recovery_plan import count_votes
from keepstep.core.worker.replay_plan import ReplayPlan
from keepstep.exit_codes import EXIT_RESTART_IN_PLACE
from keepstep.transparent.mirroring import rank_mirror, sources
from keepstep.transparent.takeover import recovery
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.groups.store import OwnPart
from keepstep.worker.mirror.transport.client import MirrorError

# The worker under test runs rank 1, as worker 1 or as its replacement, worker 4.
FIRST = Generation(number=0, ranks=(0, 1, 2), fresh=True)
PEER_REPLACED = Generation(number=1, ranks=(3, 1, 2))
SELF_REPLACED = Generation(number=1, ranks=(0, 4, 2))
PEER_MIGRATES = Generation(number=1, ranks=(3, 1, 2), donors={0: 0}, planned=True)
SELF_MIGRATES = Generation(number=1, ranks=(0, 4, 2), donors={1: 1}, planned=True)
MIGRATION_UNDONE = Generation(number=2, ranks=(0, 1, 2))
NEWER = Generation(number=9, ranks=(5, 1, 2))
STEP_0 = Lineage()
STEP_1 = STEP_0.extend(Attempt(0, 0))

CANNOT_REPLAY = "exit: it cannot replay the collectives that the replacement needs"
EXITS_EARLY = f"{CANNOT_REPLAY}, so it does not wait for the warm-up"
WAS_MIGRATED = "exit: the other ranks have continued its step with a migration target"
ABORTS = ["abort communicators", "end early abort"]
STASHES = ["stash shared as 0", "look up 0", "stash as 0"]
STASHES_FOR_MIRROR = ["stop mirror", "stash shared as 1", "look up 1", "stash as 1", "replica check passed"]


class Exited(BaseException):
    pass


class Lock:
    """A condition whose waits run the training thread's part at once."""

    def __init__(self) -> None:
        self.depth = 0
        self.while_waiting = lambda: None

    def __enter__(self) -> None:
        self.depth += 1

    def __exit__(self, *_) -> None:
        self.depth -= 1

    def wait_for(self, condition) -> None:
        if not condition():
            self.while_waiting()
        assert condition()

    def notify_all(self) -> None:
        assert self.depth


class Store:
    """A store in which the other survivor's report equals this rank's, except for the fields in `peer`."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}
        self.peer: dict | None = {}
        self.replaced: list[int] | None = None  # according to an earlier rank
        self.set = self.values.__setitem__
        self.set_all = self.values.update
        self.check = mock.Mock()

    def compare_set(self, key: str, expected: str, desired: str) -> str:
        self.values.clear()
        return desired if self.replaced is None else json.dumps(self.replaced)

    def gather(self, prefix: str, count: int, limit_s: float, own: OwnPart) -> list[bytes]:
        self.values[own.key] = own.value.decode()
        fields = json.loads(own.value)
        peer = None if None in (self.peer, fields) else fields | self.peer
        return [own.value, json.dumps(peer).encode()][:count]

    def set_and_get(self, own: OwnPart, keys: list[str], limit_s: float) -> list[bytes]:
        return [zlib.compress(b"\n".join(self.gather("", 2, limit_s, own)))]


class Session:
    """The part of a session that a recovery uses."""

    def __init__(self, worker: int, effect) -> None:
        self.worker = worker
        self.machine = WorkerMachine(worker)
        self.machine.shard = "a"
        self.lock = Lock()
        self.todo = []
        self.serving = None
        self.effect = effect
        self.segment = SimpleNamespace(
            phase=Phase.STEP, enter=lambda phase: setattr(self.segment, "phase", phase)
        )
        self.checks = SimpleNamespace(passed=lambda _: effect("replica check passed"))
        self.store = Store()
        self.directory = SimpleNamespace(
            has_mirrors=False, mirror_node=lambda _: "", mirror_owner=lambda rank: rank
        )
        for name in ("groups", "link", "identity", "mirrors", "log", "log_exception"):
            setattr(self, name, mock.Mock())

    @property
    def rank(self) -> int | None:
        return self.machine.generation.rank_of(self.worker)

    def is_current(self, generation: Generation) -> bool:
        return self.machine.generation is generation and self.machine.next_generation is None

    def dispatch(self, event) -> None:
        for action in self.machine.step(event):
            if isinstance(action, events.Connect):
                self.serving = None
                self.todo = [action]
            elif isinstance(action, events.ServeState) and self.machine.phase is not WorkerPhase.DONOR:
                self.serving = action
            else:
                self.todo.append(action)
        if self.machine.phase is WorkerPhase.ABORTING:
            self.dispatch(events.SafePointReached())

    def terminate(self, reason: str, *, status: int) -> None:
        assert status == EXIT_RESTART_IN_PLACE
        self.effect(f"exit: {reason.removeprefix('this rank restarts from its snapshot: ')}")
        raise Exited


class Rank:
    """A `RecoveryThread` whose actions the test executes. The attributes are what the stand-ins answer."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, worker: int) -> None:
        self.effects: list[str] = []
        self.log_is_trimmed = True
        self.sets_are_in_snapshot = True
        self.is_stored = False
        self.agent_has_room = True
        self.holds_shared_tensors = False
        self.copy_completes = True
        self.restart: set[int] = set()
        self.received = self.offered = None
        self.session = Session(worker, self.effect)
        if worker in FIRST.ranks:
            self.session.dispatch(events.Interrupted(generation=FIRST))
            self.session.dispatch(events.Connected(generation=0))
        self.assignment = SimpleNamespace(node="", mirror=mock.Mock(digest=""), resume=mock.Mock())
        self.assignment.suspend = lambda *_: self.effect("stop mirror")
        self.migration = mock.Mock(stale=False)
        self.progress = SimpleNamespace(resumption_due=False)
        self.tensors = self._tensors()
        self._patch(monkeypatch)
        mirror = rank_mirror.TransparentMirror(self.session, self.tensors)
        self.thread = recovery.RecoveryThread(
            self.session,
            self._reconnector(),
            self.tensors,
            mock.Mock(),
            self.progress,
            self.migration,
            mirror,
        )
        if worker not in FIRST.ranks:
            self.thread.receiver = mock.Mock(receive=self._receive, journal_of=lambda step: ())

    def effect(self, name: str, answer=None):
        self.effects.append(f"{name} under the lock" if self.session.lock.depth else name)
        return answer

    def _tensors(self) -> mock.Mock:
        tensors = mock.Mock()
        tensors.peers.own = {"ranks": [0, 1, 2]}
        tensors.peers.shard.return_value = "a"
        type(tensors.peers).are_in_snapshot = property(
            lambda _: self.effect("ask for sets", self.sets_are_in_snapshot)
        )
        tensors.mirroring.held_for_peers = lambda: self.effect("ask for shared", self.holds_shared_tensors)
        tensors.serving.offer = self._offer
        return tensors

    def _reconnector(self) -> mock.Mock:
        return mock.Mock(
            disconnect=lambda: self.effect("freeze log"),
            must_restart=lambda ranks: self.effect(f"ask log for {sorted(ranks)}", self.log_is_trimmed),
            agree=lambda _, step, keeps, journal: self.effect(
                f"agree on step {step} {'with' if keeps else 'without'} log",
                ReplayPlan({}, frozenset(self.restart)),
            ),
            abort_old_communicators=lambda: self.effect("abort communicators"),
            start_replay=lambda _: self.effect("replay"),
        )

    def _patch(self, monkeypatch: pytest.MonkeyPatch) -> None:
        early_abort = mock.Mock(end=lambda: self.effect("end early abort"))
        monkeypatch.setattr(recovery, "EarlyAbort", lambda *_: early_abort)
        monkeypatch.setattr(recovery, "attempt", lambda _, work, *arguments: work(*arguments))
        monkeypatch.setattr(recovery, "open_fabric", mock.Mock())
        monkeypatch.setattr(recovery, "timeout_s", mock.Mock())
        monkeypatch.setattr(recovery, "rendezvous", lambda *_: self.effect("connect"))
        monkeypatch.setattr(recovery, "exchange_votes", self._exchange_votes)
        monkeypatch.setattr(recovery.device_transfer, "decline", lambda _: self.effect("decline transfer"))
        monkeypatch.setattr(rank_mirror, "MirrorAssignment", lambda *_, **__: self.assignment)
        monkeypatch.setattr(rank_mirror, "MirrorLookup", mock.Mock())
        monkeypatch.setattr(
            rank_mirror, "stash_shared", lambda _, __, rank, ___: self.effect(f"stash shared as {rank}")
        )
        monkeypatch.setattr(rank_mirror, "stash_tensors", self._stash)
        monkeypatch.setattr(
            sources, "restorable", lambda _: [self.session.machine.lineage] if self.is_stored else []
        )
        monkeypatch.setattr(
            sources, "stashed_lineage", lambda _: self.session.machine.lineage if self.is_stored else None
        )
        mirrors = self.session.mirrors
        mirrors.lookup = lambda rank, _, near: self.effect(f"look up {rank}", [mock.Mock()])
        mirrors.readers = lambda _, rank, __: self.effect(f"look up {rank}", [mock.Mock()])

    def _stash(self, session, tensors, rank: int, generation: int, digest: str) -> None:
        assert generation == session.machine.generation.number
        self.effect(f"stash as {rank}")
        if not self.agent_has_room:
            raise MirrorError("no room")
        self.is_stored = True

    def _offer(self, action: events.ServeState, *, nccl_is_idle: bool) -> None:
        self.offered = action
        self.effect(f"serve {list(action.targets)}{'' if nccl_is_idle else ' without NCCL'}")

    def _receive(self, generation: Generation, action) -> bool:
        self.received = action
        if self.copy_completes:
            self.session.dispatch(events.CopyStarted())
            self.session.dispatch(events.CopyCompleted())
        return self.effect(type(action).__name__, self.copy_completes)

    def _exchange_votes(self, session, generation: Generation, vote: Vote, **_) -> bool:
        others = (self.votes[worker] for worker in generation.members if worker != vote.worker)
        session.dispatch(
            events.VotesCounted(generation=generation.number, tally=count_votes((vote, *others)))
        )
        return self.after_votes()

    def after_votes(self) -> bool:
        return True

    def _execute(self, kind: type) -> list[str]:
        self.effects = []
        (action,) = (action for action in self.session.todo if isinstance(action, kind))
        with contextlib.suppress(Exited):
            self.thread._execute(action)
        return self.effects

    def connect(self, generation: Generation) -> list[str]:
        """Enter `generation`, and return the effects from the freezing of the log to the vote."""
        self.session.dispatch(events.Interrupted(generation=generation))
        first, *effects = self._execute(events.Connect)
        assert first == "freeze log"
        return effects

    def vote(self, generation: Generation, *votes: Vote, mirrored: tuple[Lineage, ...] = ()) -> list[str]:
        """Enter `generation`, and return the effects of its vote. Unless `votes` differ, survivors are at step 0."""
        self.log_is_trimmed = False
        self.votes = {worker: vote_of(generation, worker) for worker in generation.members}
        self.votes.update({vote.worker: vote for vote in votes})
        self.session.groups.set_state = lambda **_: setattr(self.session.machine, "mirrored", mirrored)
        self.connect(generation)
        return self._execute(events.CastVote)

    @property
    def has_resumed(self) -> bool:
        signs = {
            self.thread.settled,
            self.thread.verification_due,
            self.progress.resumption_due,
            self.session.segment.phase is Phase.STEP,
        }
        assert len(signs) == 1
        return signs.pop()


def vote_of(generation: Generation, worker: int, lineage: Lineage = STEP_0, **changes) -> Vote:
    """Return the vote of a survivor at `lineage`, or of a new worker."""
    rank = generation.rank_of(worker)
    vote = Vote(worker=worker, rank=rank, shard="a", held_shard=None, step=None, lineage=None, attempt=None)
    if worker in FIRST.ranks:
        vote = replace(vote, held_shard="a", step=lineage.step, lineage=lineage)
    return replace(vote, **changes)


def other_shard(generation: Generation, worker: int) -> Vote:
    """Return the vote of a member with another shard, which its mirror holds if the worker is new."""
    if worker in FIRST.ranks:
        return vote_of(generation, worker, shard=f"b{worker}", held_shard=f"b{worker}")
    return vote_of(generation, worker, shard=f"b{worker}", mirrored=(STEP_0,))


@pytest.fixture
def survivor(monkeypatch) -> Rank:
    return Rank(monkeypatch, worker=1)


@pytest.fixture
def replacement(monkeypatch) -> Rank:
    return Rank(monkeypatch, worker=4)


# ---- before the vote ----------------------------------------------------------------------------

ASKS = ["ask log for [0]", "ask for sets"]


def test_rank_that_cannot_replay_stashes_and_restarts_before_it_connects(survivor):
    assert survivor.connect(PEER_REPLACED) == [*ASKS, *STASHES, "look up 0", EXITS_EARLY]


def test_losses_are_sealed_before_an_abort_is_possible(survivor, monkeypatch):
    monkeypatch.setattr(recovery.step_values, "recorder", mock.Mock(seal=lambda: survivor.effect("seal")))
    survivor.thread.early_abort.begin = lambda: survivor.effect("allow abort")
    assert survivor.connect(PEER_REPLACED)[:2] == ["seal", "allow abort"]


def test_mirrored_rank_restarts_early_without_a_stash(survivor):
    survivor.assignment.node = "n1"
    survivor.is_stored = True
    checks_mirror = ["stop mirror", "stash shared as 1", "look up 1"]
    assert survivor.connect(PEER_REPLACED) == [*ASKS, *checks_mirror, "look up 1", EXITS_EARLY]


def test_rank_whose_mirror_is_lost_stashes_under_its_own_rank(survivor):
    survivor.assignment.node = "n1"
    assert survivor.connect(PEER_REPLACED) == [*ASKS, *STASHES_FOR_MIRROR, "look up 1", EXITS_EARLY]


def test_rank_whose_stash_fails_stays_for_the_vote(survivor):
    survivor.agent_has_room = False
    assert survivor.connect(PEER_REPLACED) == [*ASKS, *STASHES, "look up 0", "connect"]


def test_rank_that_has_no_replica_set_to_stash_for_stays_for_the_vote(survivor):
    survivor.tensors.peers.own = None
    assert survivor.connect(PEER_REPLACED) == [*ASKS, "connect"]


def test_rank_whose_snapshot_lacks_the_replica_sets_stays_for_the_vote(survivor):
    survivor.sets_are_in_snapshot = False
    assert survivor.connect(PEER_REPLACED) == [*ASKS, "connect"]


def test_rank_that_can_replay_stays_for_the_vote(survivor):
    survivor.log_is_trimmed = False
    assert survivor.connect(PEER_REPLACED) == ["ask log for [0]", "connect"]


def test_rank_without_a_mirror_leaves_the_commit_barrier(survivor):
    survivor.session.dispatch(events.GradientsCompleted())
    assert survivor.connect(PEER_REPLACED) == [*ASKS, *STASHES, "look up 0", EXITS_EARLY]


@pytest.mark.parametrize(
    ("lost_mirror", "own_mirror", "peer", "last_effect"),
    [
        ([STEP_0], [], {"saw_lost_rank_behind": False}, EXITS_EARLY),
        ([STEP_1], [STEP_0, STEP_1], {}, EXITS_EARLY),
        ([STEP_0, STEP_1], [], {"next_lineage": None}, EXITS_EARLY),
        ([STEP_0, STEP_1], [], {}, "connect"),
        ([STEP_1], [STEP_0], {}, "connect"),
        ([], [], {}, "connect"),
    ],
)
def test_mirrored_rank_stays_in_the_barrier_if_only_it_has_gradients_that_may_be_committed(
    survivor, monkeypatch, lost_mirror, own_mirror, peer, last_effect
):
    digests = [{lineage.digest for lineage in mirror} for mirror in (lost_mirror, own_mirror)]
    monkeypatch.setattr(recovery, "stored_digests", lambda _, rank, is_mirrored: digests[rank])
    survivor.assignment.node = "n1"
    survivor.session.directory = SimpleNamespace(
        has_mirrors=True, mirror_node=lambda _: "n1", mirror_owner=lambda rank: rank
    )
    survivor.session.store.peer = peer
    survivor.session.dispatch(events.GradientsCompleted())
    assert survivor.connect(PEER_REPLACED)[-1] == last_effect


def test_rank_that_cannot_stash_the_shared_tensors_of_its_logged_update_stays(survivor, monkeypatch):
    monkeypatch.setattr(rank_mirror, "stash_captured_shared", mock.Mock(side_effect=MirrorError("no room")))
    survivor.assignment.node = "n1"
    survivor.is_stored = True
    survivor.thread._mirror._logged_step = 1
    assert survivor.connect(PEER_REPLACED)[-1] == "connect"
    survivor.assignment.resume.assert_called_once()


def test_rank_in_the_barrier_rolls_if_a_survivor_has_passed_it(survivor):
    def update() -> None:
        survivor.effects.append("update")
        survivor.log_is_trimmed = False
        survivor.session.dispatch(events.BlockEnded())

    survivor.session.dispatch(events.GradientsCompleted())
    survivor.session.lock.while_waiting = update
    survivor.session.store.peer = {"lineage": STEP_1.digest, "next_lineage": None, "wants_restart": True}
    assert survivor.connect(PEER_REPLACED) == [*ASKS, "update", "ask log for [0]", "connect"]
    assert survivor.session.todo[-1].vote.lineage == STEP_1


def test_rank_stays_for_the_vote_if_a_survivor_remains_at_another_step(survivor):
    survivor.session.store.peer = {"lineage": STEP_1.digest}
    assert survivor.connect(PEER_REPLACED) == [*ASKS, *ASKS, "connect"]


def test_rank_that_disagrees_on_the_replaced_ranks_sends_an_empty_report(survivor):
    survivor.session.store.replaced = [2]
    assert survivor.connect(PEER_REPLACED) == ["connect"]
    assert survivor.session.store.values["survivors/0/1"] == "null"


def test_rank_stays_for_the_vote_after_an_empty_report(survivor):
    survivor.session.store.peer = None
    assert survivor.connect(PEER_REPLACED) == [*ASKS, "connect"]


def test_replacement_that_has_voted_lets_no_survivor_wait_for_its_report(replacement):
    replacement.copy_completes = False
    replacement.vote(SELF_REPLACED)
    replacement.session.store.replaced = [0]
    assert replacement.connect(Generation(number=2, ranks=(5, 4, 2))) == ["connect"]
    assert replacement.session.store.values["survivors/0/0"] == "null"


@pytest.mark.parametrize(
    "generation", [Generation(number=1, ranks=FIRST.ranks), PEER_MIGRATES, SELF_MIGRATES]
)
def test_rank_stays_for_the_vote_if_no_worker_was_lost(survivor, generation):
    assert survivor.connect(generation) == ["connect"]


def test_rank_does_not_restart_for_a_superseded_generation(survivor):
    survivor.migration.before_connect = lambda _: survivor.session.dispatch(
        events.Interrupted(generation=NEWER)
    )
    assert survivor.connect(PEER_REPLACED) == ["connect"]


def test_replacement_stays_for_the_vote(replacement):
    assert replacement.connect(SELF_REPLACED) == ["connect"]


def test_worker_that_has_never_resumed_stays_for_the_vote(survivor):
    survivor.thread._settled = None
    assert survivor.connect(PEER_REPLACED) == ["connect"]


def test_former_source_stays_for_the_vote(survivor):
    survivor.connect(SELF_MIGRATES)
    assert survivor.connect(Generation(number=2, ranks=(3, 1, 2))) == ["connect"]


def test_stale_source_stays_for_the_vote(survivor):
    survivor.migration.stale = True
    survivor.vote(SELF_MIGRATES)
    assert survivor.connect(Generation(number=2, ranks=(3, 1, 2))) == ["connect"]


def test_source_that_gets_its_rank_back_is_no_replacement(survivor):
    survivor.vote(PEER_MIGRATES)
    assert survivor.connect(Generation(number=2, ranks=(0, 1, 5))) == ["ask log for [2]", "connect"]


def test_replacements_count_from_the_last_generation_in_which_the_rank_resumed(survivor):
    survivor.log_is_trimmed = False
    survivor.connect(PEER_REPLACED)
    assert survivor.connect(Generation(number=2, ranks=(3, 1, 5))) == ["ask log for [0, 2]", "connect"]


def test_facts_of_the_state_machine_are_read_under_the_lock(survivor, monkeypatch):
    monkeypatch.setattr(
        WorkerMachine, "needs_mirror", property(lambda _: survivor.effect("ask if old", True))
    )
    assert survivor.connect(PEER_REPLACED)[0] == "ask if old under the lock"


# ---- after the vote -----------------------------------------------------------------------------

KEEPS = "agree on step 0 with log"
HAS_NO_LOG = "agree on step 0 without log"


def test_survivor_serves_the_replacement_and_replays(survivor):
    assert survivor.vote(PEER_REPLACED) == [KEEPS, *ABORTS, "serve [3]", "replay"]
    assert survivor.has_resumed
    assert survivor.session.serving is None


def test_survivor_serves_nothing_after_a_spurious_failure(survivor):
    assert survivor.vote(Generation(number=1, ranks=FIRST.ranks)) == [KEEPS, *ABORTS, "replay"]


def test_rank_that_rolls_agrees_after_its_update(survivor):
    def update() -> None:
        survivor.effects.append("update")
        survivor.migration.stale = False  # as in `after_update`
        survivor.session.dispatch(events.BlockEnded())

    survivor.session.dispatch(events.GradientsCompleted())
    survivor.session.lock.while_waiting = update
    survivor.migration.stale = True  # only a rank that keeps its segment is affected
    effects = survivor.vote(PEER_REPLACED, vote_of(PEER_REPLACED, 2, STEP_1))
    assert effects == ["update", "agree on step 1 without log", *ABORTS, "serve [3]", "replay"]


def test_generation_that_is_superseded_during_a_roll_is_dropped(survivor):
    def update() -> None:
        survivor.session.dispatch(events.Interrupted(generation=NEWER))
        survivor.session.dispatch(events.BlockEnded())

    survivor.session.dispatch(events.GradientsCompleted())
    survivor.session.lock.while_waiting = update
    assert survivor.vote(PEER_REPLACED, vote_of(PEER_REPLACED, 2, STEP_1)) == []


@pytest.mark.parametrize("is_noticed", [True, False])
def test_generation_that_is_superseded_during_the_vote_is_dropped(survivor, is_noticed):
    def after_votes() -> bool:
        survivor.session.dispatch(events.Interrupted(generation=NEWER))
        return not is_noticed

    survivor.after_votes = after_votes
    assert survivor.vote(PEER_REPLACED) == []


def test_rollback_is_left_to_the_controller(survivor):
    assert survivor.vote(PEER_REPLACED, vote_of(PEER_REPLACED, 3, shard="b")) == []
    assert isinstance(survivor.session.todo[-1], events.LoadCheckpoint)


@pytest.mark.parametrize(("is_stale", "serves"), [(False, "serve [4]"), (True, "serve [4] without NCCL")])
def test_donor_only_serves(survivor, is_stale, serves):
    survivor.migration.stale = is_stale
    assert survivor.vote(SELF_MIGRATES) == []
    assert survivor._execute(events.ServeState) == [serves]


def test_survivor_that_is_behind_a_replica_restarts_without_a_stash(survivor):
    effects = survivor.vote(PEER_REPLACED, vote_of(PEER_REPLACED, 2, STEP_1))
    assert effects == ["exit: its state is older than that of the other ranks"]


def test_survivor_that_is_behind_its_mirror_restarts_without_a_stash(survivor):
    generation = Generation(number=1, ranks=FIRST.ranks)
    ahead = [vote_of(generation, worker, STEP_1, shard="b", held_shard="b") for worker in (0, 2)]
    effects = survivor.vote(generation, *ahead, mirrored=(STEP_1,))
    assert effects == ["exit: its state is older than that of the other ranks"]


def test_stale_source_restarts_without_a_stash_if_a_replica_stays(survivor):
    survivor.connect(SELF_MIGRATES)
    survivor.migration.stale = True
    assert survivor.vote(MIGRATION_UNDONE) == [WAS_MIGRATED]


def test_stale_source_stashes_the_last_copy(survivor):
    survivor.connect(SELF_MIGRATES)
    survivor.migration.stale = True
    others = [other_shard(MIGRATION_UNDONE, worker) for worker in (0, 2)]
    assert survivor.vote(MIGRATION_UNDONE, *others) == [*STASHES, WAS_MIGRATED]


def test_source_that_stopped_at_a_commit_point_resumes(survivor):
    survivor.connect(SELF_MIGRATES)
    assert survivor.vote(MIGRATION_UNDONE) == [KEEPS, *ABORTS, "replay"]


def test_rank_restarts_without_a_stash_if_a_replica_stays(survivor):
    survivor.restart = {1}
    assert survivor.vote(PEER_REPLACED) == [KEEPS, CANNOT_REPLAY]


@pytest.mark.parametrize("agent_has_room", [True, False])
def test_rank_tries_to_stash_if_all_holders_restart(survivor, agent_has_room):
    survivor.restart = {1, 2}
    survivor.agent_has_room = agent_has_room
    assert survivor.vote(PEER_REPLACED) == [KEEPS, *STASHES, CANNOT_REPLAY]


def test_rank_does_not_repeat_the_stash_of_a_replica(survivor):
    survivor.restart = {1, 2}
    survivor.is_stored = True
    assert survivor.vote(PEER_REPLACED) == [KEEPS, "stash shared as 0", "look up 0", CANNOT_REPLAY]


@pytest.mark.parametrize("is_divided", [True, False])
def test_rank_relies_on_a_replicas_mirror_only_if_its_snapshot_complements_one(
    survivor: Rank, monkeypatch: pytest.MonkeyPatch, is_divided: bool
) -> None:
    monkeypatch.setattr(sources, "restorable", lambda _: [survivor.session.machine.lineage])
    survivor.thread._mirror._is_divided = is_divided
    assert ("stash as 0" in survivor.connect(PEER_REPLACED)) != is_divided


def test_donor_is_no_replica_that_stays(survivor):
    survivor.restart = {1, 2}
    assert survivor.vote(PEER_MIGRATES) == [KEEPS, *STASHES, CANNOT_REPLAY]


def test_rank_whose_mirror_is_lost_stashes_although_a_replica_stays(survivor):
    survivor.restart = {1}
    survivor.assignment.node = "n1"
    assert survivor.vote(PEER_REPLACED) == [KEEPS, *STASHES_FOR_MIRROR, CANNOT_REPLAY]


def test_rank_neither_aborts_nor_serves_while_another_restarts(survivor):
    survivor.restart = {2}
    assert survivor.vote(PEER_REPLACED) == [KEEPS]
    assert not survivor.has_resumed


@pytest.mark.parametrize(("holds_shared_tensors", "serves"), [(True, ["serve []"]), (False, [])])
def test_survivor_serves_shared_tensors_to_a_rank_that_rebuilds(survivor, holds_shared_tensors, serves):
    survivor.holds_shared_tensors = holds_shared_tensors
    effects = survivor.vote(PEER_REPLACED, other_shard(PEER_REPLACED, 3))
    assert effects == [KEEPS, *ABORTS, "ask for shared", *serves, "replay"]
    if serves:
        assert survivor.offered.recovery_plan is survivor.session.machine.recovery_plan


def test_survivor_that_serves_a_replica_makes_no_second_offer(survivor):
    generation = Generation(number=1, ranks=(3, 1, 5))
    survivor.holds_shared_tensors = True
    assert survivor.vote(generation, other_shard(generation, 5)) == [KEEPS, *ABORTS, "serve [3]", "replay"]


def test_replacement_receives_from_the_holders_and_replays(replacement):
    effects = replacement.vote(SELF_REPLACED)
    assert effects == [HAS_NO_LOG, *ABORTS, "ReceiveState", "decline transfer", "replay"]
    assert replacement.received.sources == (0, 2)
    assert replacement.received in replacement.session.todo, "it must equal the state machine's action"
    assert replacement.thread.receiver is None
    assert replacement.has_resumed


def test_replacement_without_a_replica_rebuilds_and_serves_nothing(replacement):
    replacement.holds_shared_tensors = True
    others = [other_shard(SELF_REPLACED, worker) for worker in (0, 2)]
    effects = replacement.vote(SELF_REPLACED, *others, mirrored=(STEP_0,))
    assert effects == [HAS_NO_LOG, *ABORTS, "RebuildState", "decline transfer", "replay"]
    assert replacement.received in replacement.session.todo, "it must equal the state machine's action"


def test_replacement_whose_copy_is_interrupted_does_not_replay(replacement):
    replacement.copy_completes = False
    assert replacement.vote(SELF_REPLACED) == [HAS_NO_LOG, *ABORTS, "ReceiveState"]
    assert replacement.thread.receiver is not None
    assert not replacement.has_resumed


def test_replacement_receives_nothing_while_another_rank_restarts(replacement):
    replacement.restart = {2}
    assert replacement.vote(SELF_REPLACED) == [HAS_NO_LOG]


def test_replacement_restarts_without_a_stash_if_no_log_can_be_replayed(replacement):
    replacement.restart = {0, 1, 2}
    replacement.assignment.node = "n1"
    replacement.session.machine.has_state = True
    effects = replacement.vote(SELF_REPLACED, *(vote_of(SELF_REPLACED, worker, STEP_1) for worker in (0, 2)))
    assert effects == ["agree on step 1 without log", CANNOT_REPLAY]
