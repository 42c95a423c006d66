"""The three sources of a takeover: the live job, a checkpoint and a drill's case.

Each is real, as are the session and the records' codec. The script, the sandbox and the agent record their calls.
"""

import contextlib
import errno
import functools
from unittest import mock

import pytest

from keepstep.checkpoint.manifest import CheckpointError, DamagedError
from keepstep.core.causes import RecoveryFault
from keepstep.core.drill_budget import DrillScope
from keepstep.core.events import RecoveryInexact, RestoreFailed, StateReceived, StorageFailed
from keepstep.core.types import Attempt, Generation, Lineage, Vote
from keepstep.core.worker import events
from keepstep.core.worker.phase import WorkerPhase
from keepstep.core.worker.recovery_plan import count_votes
from keepstep.transparent.checkpointing import resumption
from keepstep.transparent.drill import runner
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.records import CommitRecord, CommitState, RecordCodec, WarmupRoute
from keepstep.transparent.sandbox.inputs.differences import InputDifferences
from keepstep.transparent.takeover import replacement
from keepstep.worker.mirror.rebuild import RebuildError
from keepstep.worker.session.checkpoint_control import CheckpointControl
from tests.support.transparent_session import Exited, LoneSession

STEP_1 = Lineage().extend(Attempt(0, 0))
STEP_2 = STEP_1.extend(Attempt(0, 1))


def record_at(step):
    return CommitRecord(CommitState(step=step, site="train", heap=(), tensors=(), groups=b""), WarmupRoute())


def encoded(step, *, rank=1):
    return b"".join(chunk.data for chunk in RecordCodec("token", "job", rank).encode(record_at(step)))


def caused_by(cause, error):
    error.__cause__ = cause
    return error


def storage_failure():
    return caused_by(
        OSError(errno.ESTALE, "Stale file handle", "/data/train.bin"), RestoreError("cannot open it")
    )


def calls_of(parts, names):
    return [name for name, _, _ in parts.mock_calls if name in names]


@pytest.fixture
def session(tmp_path):
    session = LoneSession(tmp_path)
    session.warming_up = True
    return session


@pytest.fixture
def parts():
    return mock.Mock()


@pytest.fixture
def stand_in(monkeypatch, parts):
    def stand_in(module, *names):
        for name in names:
            monkeypatch.setattr(module, name, getattr(parts, name))

    return stand_in


# ---- the live job -------------------------------------------------------------------------------


@pytest.fixture
def make_replacement(session, parts, stand_in):
    stand_in(replacement, "sandbox", "leave_sandbox", "process_inputs", "after_warm_up", "History")
    stand_in(replacement, "fetch_record", "fetch_newest_record", "retry_lookup", "exceeds_replica")
    stand_in(replacement, "takeovers", "undo_lost_segment")
    parts.undo_lost_segment.return_value = []
    parts.retry_lookup.side_effect = lambda lookup: lookup()
    parts.fetch_newest_record.return_value.data = encoded(1)
    parts.fetch_record.return_value.data = encoded(0)
    parts.after_warm_up.return_value = mock.Mock(reported=(), listed=())
    parts.sandbox.input_differences.return_value = InputDifferences()
    parts.exceeds_replica.return_value = False
    parts.rebuilder.result = None
    session.announced = Generation(number=1, ranks=(0, 1))
    codec = RecordCodec("token", "job", 1)
    return lambda: replacement.Replacement(
        session, parts.script, parts.recovery, parts.rebuilder, codec, parts.files, 1, parts.on_restored
    )


def announce(session, number):
    session.dispatch(events.Interrupted(generation=Generation(number=number, ranks=(0, 1))))


def vote_and_receive(source, session, lineage=STEP_1):
    """Do the recovery thread's part, with a replica at `lineage`."""
    generation = session.machine.generation
    session.dispatch(events.Connected(generation=generation.number))
    peer = Vote(worker=0, rank=0, shard="", held_shard="", step=lineage.step, lineage=lineage, attempt=None)
    tally = count_votes((peer, session.todo[-1].vote))
    session.dispatch(events.VotesCounted(generation=generation.number, tally=tally))
    return source.receive(generation, session.todo[-1])


@pytest.mark.parametrize("is_missing", [True, False], ids=["missing", "of another rank"])
def test_replacement_without_a_valid_record_fails_for_good(make_replacement, session, parts, is_missing):
    parts.fetch_newest_record.return_value.data = None if is_missing else encoded(1, rank=0)
    with pytest.raises(Exited):
        make_replacement()
    (failure,) = session.sent(RestoreFailed)
    assert not failure.retry
    assert ("it has no snapshot" in failure.reason) == is_missing


def test_replacement_does_not_join_early_in_its_warm_up(make_replacement, session, parts):
    parts.warm_up.is_within_one_step.return_value = False
    make_replacement().choose_record(None, None, parts.warm_up)
    assert not session.joined


def test_replacement_exits_if_the_job_finishes_first(make_replacement, session, parts):
    session.released = True
    with pytest.raises(Exited, match=r"^0$"):
        make_replacement().choose_record(None, None, parts.warm_up)


@pytest.mark.parametrize("exceeds_replica", [False, True])
def test_replacement_gets_the_tensors_once_the_planned_heap_is_restored(
    make_replacement, session, parts, exceeds_replica
):
    def training_thread():
        source.choose_record(None, None, parts.warm_up)
        source.load_tensors(None)

    parts.exceeds_replica.return_value = exceeds_replica
    source = make_replacement()
    session.join()
    session.while_waiting.append(training_thread)
    assert vote_and_receive(source, session)
    assert source.record.state.step == 0
    go_live = "script.collectives.issuer.go_live"
    transfers = {False: "script.tensors.restore.receive", True: "rebuilder.rebuild"}
    assert calls_of(parts, [go_live, *transfers.values()]) == [go_live, transfers[exceeds_replica]]
    assert session.segment.step == 1
    assert session.sent(StateReceived)


@pytest.fixture
def interrupted(make_replacement, session):
    """A replacement whose generation was superseded while it restored the heap."""
    source = make_replacement()
    session.join()
    session.while_waiting.append(lambda: announce(session, 2))
    assert not vote_and_receive(source, session)
    source.load_tensors(None)
    return source


def test_replacement_keeps_its_record_if_the_next_plan_has_the_same_step(interrupted, session, parts):
    assert vote_and_receive(interrupted, session)
    parts.fetch_record.assert_called_once_with(session, 1, STEP_1.digest)


def test_replacement_gives_way_if_the_next_plan_has_another_step(interrupted, session):
    with pytest.raises(Exited):
        vote_and_receive(interrupted, session, STEP_2)
    assert session.sent(RestoreFailed)[0].retry


def test_copy_does_not_count_if_its_generation_has_failed(interrupted, session, parts):
    failure = events.CollectiveFailed(reason="the source is lost")
    parts.script.tensors.restore.receive.side_effect = lambda _: session.dispatch(failure)
    assert not vote_and_receive(interrupted, session)
    assert not session.sent(StateReceived)


def test_replacement_that_lacks_a_held_file_is_wrong(make_replacement, session, parts):
    changed = ["train.bin has changed"]
    parts.sandbox.input_differences.return_value = InputDifferences(reported=changed, lost=changed)
    make_replacement().end_warm_up()
    assert session.inexact.wrong == (RecoveryFault.HIDDEN_STATE, changed[0])


def test_replacement_reports_changed_inputs_as_inexact(make_replacement, session, parts):
    parts.sandbox.input_differences.return_value = InputDifferences(reported=["train.bin has changed"])
    source = make_replacement()
    session.join()
    source.end_warm_up()
    source.resume(None)
    assert [event.reason for event in session.sent(RecoveryInexact)] == ["train.bin has changed"]
    expected = ["undo_lost_segment", "leave_sandbox", "on_restored"]
    assert calls_of(parts, expected) == expected


@pytest.mark.parametrize(
    ("error", "report"), [(RestoreError("no"), RestoreFailed), (storage_failure(), StorageFailed)]
)
def test_replacement_tells_a_storage_failure_from_a_bad_snapshot(make_replacement, session, error, report):
    with pytest.raises(Exited), make_replacement().handling_errors():
        raise error
    assert list(map(type, session.sent(object))) == [report]


# ---- a checkpoint -------------------------------------------------------------------------------


@pytest.fixture
def make_resumption(session, parts, stand_in, monkeypatch):
    stand_in(resumption, "record_codec", "identity", "with_advice", "serialization", "StoredTensors")
    stand_in(resumption, "default_store", "launch")
    monkeypatch.setattr(resumption.Resumption, "_settle_changes", lambda *_: ([], []))
    parts.record_codec.return_value = RecordCodec("token", "job", 1)
    parts.with_advice.side_effect = lambda reason, _: reason
    parts.identity.why_rounding_may_differ.return_value = None
    parts.observer.changes.return_value = []
    parts.observer.edits.return_value = {}
    parts.stored.record = encoded(7)
    parts.stored.header = mock.Mock(step=8, doubts=(), contents={"cuts": ()})
    parts.script.tensors.restore.receive_stored.return_value = []
    parts.checkpoints.applies_changes = False
    parts.checkpoints.reject.side_effect = Exited
    monkeypatch.setattr(resumption, "ResumeUndo", lambda *_: parts.files)
    session.checkpoints = parts.checkpoints
    session.announced = Generation(number=0, ranks=(0, 1), fresh=True)
    session.join()
    return lambda: resumption.Resumption(
        session, parts.script, parts.recovery, parts.stored, parts.observer, parts.inputs, parts.on_restored
    )


def test_resumption_connects_only_once_it_has_its_tensors(make_resumption, session, parts, capsys):
    source = make_resumption()
    assert source.load_tensors(None) is None
    source.resume(None)
    expected = ["script.tensors.restore.receive_stored", "script.collectives.reconnector.connect"]
    expected += ["checkpoints.loaded", "on_restored", "recovery.start"]
    assert calls_of(parts, expected) == expected
    assert session.live
    assert session.machine.phase is WorkerPhase.RUN
    assert "warning" not in capsys.readouterr().err


def test_resumption_warns_of_every_inexact_reason(make_resumption, parts, capsys):
    parts.stored.header.doubts = ("from the save",)
    parts.script.tensors.restore.receive_stored.return_value = ["from the tensors"]
    source = make_resumption()
    source.mark_inexact("from the heap")
    source.load_tensors(None)
    source.resume(None)
    assert "bit-identical: from the save; from the heap; from the tensors" in capsys.readouterr().err


@pytest.mark.parametrize("is_rollback", [False, True])
def test_only_a_new_launch_resumes_wrong_tensors(make_resumption, session, parts, is_rollback):
    control = parts.checkpoints
    control.is_rollback = is_rollback
    control.reject_if_wrong = functools.partial(CheckpointControl.reject_if_wrong, control)
    session.inexact.mark_wrong("overwritten")
    with pytest.raises(Exited) if is_rollback else contextlib.nullcontext():
        make_resumption().load_tensors(None)
    assert control.reject.call_args_list == [mock.call("overwritten", damaged=True)] * is_rollback
    assert control.loaded.called != is_rollback


@pytest.mark.parametrize("doubt", [f"{resumption.LACKS_CHANGE}table", "a library's cache"])
def test_rollback_skips_only_a_checkpoint_that_is_known_to_lack_a_change(make_resumption, parts, doubt):
    control = parts.checkpoints
    control.is_rollback = True
    control.reject_if_wrong = functools.partial(CheckpointControl.reject_if_wrong, control)
    parts.stored.header.doubts = (doubt,)
    with contextlib.suppress(Exited):
        make_resumption().load_tensors(None)
    assert control.loaded.called == ("table" not in doubt)


def test_resumption_rejects_a_change_that_only_the_restore_reveals(make_resumption, parts):
    source = make_resumption()
    parts.observer.changes.return_value = [mock.Mock(library=None)]
    with pytest.raises(Exited):
        source.load_tensors(None)
    parts.checkpoints.reject.assert_called_once_with(parts.identity.explain(), damaged=False)


@pytest.mark.parametrize(
    ("error", "is_damaged"),
    [
        (RestoreError("another class"), False),
        (CheckpointError("another format"), False),
        (DamagedError("a wrong checksum"), True),
        (caused_by(DamagedError("a wrong checksum"), RebuildError("no base")), True),
    ],
)
def test_only_damage_makes_the_job_try_an_older_checkpoint(make_resumption, parts, error, is_damaged):
    with pytest.raises(Exited), make_resumption().handling_errors():
        raise error
    assert parts.checkpoints.reject.call_args.kwargs == {"damaged": is_damaged}


def test_storage_failure_does_not_reject_the_checkpoint(make_resumption, session, parts):
    with pytest.raises(Exited), make_resumption().handling_errors():
        raise storage_failure()
    assert session.sent(StorageFailed)
    parts.checkpoints.reject.assert_not_called()


# ---- a drill ------------------------------------------------------------------------------------


@pytest.fixture
def make_drill(session, parts, stand_in, monkeypatch):
    def finish(report):
        raise Exited(report.result)

    stand_in(runner, "Identity", "DrillSession", "TensorState", "Collectives", "Heap", "torch")
    stand_in(runner, "compiler_loading", "recapture", "sandbox", "log")
    stand_in(runner.case, "download")
    monkeypatch.setattr(runner, "background", mock.MagicMock())
    parts.Identity.from_environment.return_value = session.identity
    parts.download.return_value.first = record_at(7)
    parts.download.return_value.last = record_at(9)
    parts.reporter.finish.side_effect = finish
    return lambda purpose="": runner.DrillRunner("gloo", 1, "", parts.reporter, purpose)


def test_drill_without_a_case_is_skipped(make_drill, parts):
    parts.download.side_effect = ConnectionResetError
    with pytest.raises(Exited, match="skipped"):
        make_drill()


def test_drill_of_the_warm_up_ends_before_the_restore(make_drill, parts):
    parts.download.return_value.plan.scope = DrillScope.WARM_UP
    with pytest.raises(Exited, match="warmed_up"):
        make_drill().end_warm_up()


@pytest.mark.parametrize(
    ("changed_inputs", "result"), [([], "failed"), (["train.bin has changed"], "skipped")]
)
def test_inexact_restore_fails_a_drill_unless_an_input_has_changed(make_drill, parts, changed_inputs, result):
    parts.sandbox.input_differences.return_value = InputDifferences(reported=changed_inputs)
    source = make_drill()
    source.end_warm_up()
    with pytest.raises(Exited, match=result):
        source.mark_inexact("a batch differs")


def test_drill_that_only_fills_caches_cannot_fail(make_drill):
    source = make_drill(runner.case.CACHES)
    assert not source.has_tensors
    source.end_warm_up()
    with pytest.raises(Exited, match="cached"), source.handling_errors():
        raise RestoreError("another class")


@pytest.mark.parametrize(
    ("error", "result"),
    [
        (RestoreError("another class"), "unrestorable"),
        (
            caused_by(IsADirectoryError(errno.EISDIR, "Is a directory"), RestoreError("cannot open it")),
            "crashed",
        ),
        (storage_failure(), "storage_failed"),
        (KeyError("frame"), "crashed"),
        (MemoryError(), "skipped"),
    ],
)
def test_drill_blames_the_snapshot_only_for_a_certain_error(make_drill, error, result):
    source = make_drill()
    with pytest.raises(Exited, match=result), source.handling_errors():
        raise error
