"""The phases of `Takeover`, with a script and a source that record their calls."""

import contextlib
from collections import Counter
from types import SimpleNamespace

import pytest

from keepstep.transparent import loaders
from keepstep.transparent.capture import Captured
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.records import CommitRecord, CommitState, WarmupRoute, Waypoint
from keepstep.transparent.takeover import warmup
from keepstep.transparent.takeover.sequence import StateSource, Takeover, TakeoverPhase


def state_at(site, step):
    return CommitState(step=step, site=site, heap=(b"%d" % step,), tensors=(), groups=b"")


def record_at(site, step, waypoints=()):
    return CommitRecord(state_at(site, step), WarmupRoute(setup_results=b"setup", waypoints=waypoints))


def point_at(site):
    return SimpleNamespace(site=site, optimizer=None)


def pass_commit_point(takeover):
    takeover.before_update(point_at("train"))
    takeover.after_update(None)


class Calls(list):
    """The calls so far. A call returns or raises its entry in `results`."""

    def __init__(self):
        self.results = {}

    def __call__(self, name):
        self.append(name)
        if isinstance(result := self.results.get(name), Exception):
            raise result
        return result


class Script:
    def __init__(self, calls):
        self.calls = calls
        self.loaded_results = []
        self.restores = []
        self.heap = SimpleNamespace(
            obstacles=lambda image: [], adopt_roots_of=lambda image: None, show_used_ids=lambda pages: None
        )
        self.collectives = SimpleNamespace(await_tasks=bytes, load_results=self.loaded_results.append)
        self.tensors = SimpleNamespace(
            after_update=lambda optimizer: calls("record update"),
            mirroring=SimpleNamespace(mirrored_optimizers=dict),
        )

    def capture(self, point, step):
        return Captured(state_at(point.site, step), Counter(), ())

    def restore(self, point, state, image, *, final):
        self.restores.append((state.step, final))
        return "the rank's loss", self.calls("restore heap") or ""


class Source(StateSource):
    def __init__(self, calls):
        self.calls = calls
        self.record = record_at("train", 7)
        self.inexact_reasons = []

    def choose_record(self, point, captured, warm_up):
        self.record = self.calls("choose record") or self.record

    def end_warm_up(self):
        self.calls("end warm-up")

    def load_tensors(self, optimizer):
        return self.calls("load tensors")

    @contextlib.contextmanager
    def completing_update(self):
        yield
        self.calls("complete update")

    def resume(self, optimizer):
        self.calls("resume")

    def mark_inexact(self, reason):
        self.inexact_reasons.append(reason)

    @contextlib.contextmanager
    def handling_errors(self):
        try:
            yield
        except RestoreError as error:
            raise SystemExit(str(error)) from error


@pytest.fixture
def calls(monkeypatch):
    calls = Calls()
    monkeypatch.setattr(warmup, "decode", lambda pages: pages)
    monkeypatch.setattr(loaders, "after_restore", lambda on_other_batch: calls("restart loaders"))
    return calls


@pytest.fixture
def script(calls):
    return Script(calls)


@pytest.fixture
def source(calls):
    return Source(calls)


@pytest.fixture
def takeover(script, source):
    return Takeover(script, source)


@pytest.fixture
def mirror(calls):
    calls.results["load tensors"] = SimpleNamespace(why_inexact=lambda optimizers: calls("check update"))


UNTIL_TENSORS = ["choose record", "end warm-up", "restore heap", "load tensors"]


def test_tensors_of_a_replica_need_no_update(takeover, calls, source):
    assert takeover.before_update(point_at("train")) == warmup.Restored("the rank's loss")
    assert calls == [*UNTIL_TENSORS, "restart loaders", "resume"]
    assert takeover.phase is TakeoverPhase.DONE
    assert source.inexact_reasons == []


def test_loaders_restart_only_after_the_update_of_a_mirror(takeover, calls, mirror):
    assert takeover.before_update(point_at("train")).update_due
    assert calls == UNTIL_TENSORS
    calls.clear()
    takeover.after_update(None)
    assert calls == ["record update", "check update", "complete update", "restart loaders", "resume"]
    assert takeover.phase is TakeoverPhase.DONE


def test_warm_up_passes_through_a_waypoint(takeover, calls, script, source):
    waypoint = Waypoint(start=state_at("train", 5), results=b"waypoint", leads_to="tune")
    source.record = record_at("tune", 9, (waypoint,))
    takeover.before_update(point_at("train"))
    takeover.after_update(None)
    assert calls == ["choose record", "restore heap"]
    takeover.before_update(point_at("tune"))
    assert script.restores == [(5, False), (9, True)]
    assert script.loaded_results == [b"setup", b"waypoint"]


def test_chosen_record_replaces_the_first(takeover, calls, script):
    calls.results["choose record"] = record_at("train", 6)
    takeover.before_update(point_at("train"))
    assert script.restores == [(6, True)]


def test_warm_up_that_gets_no_closer_ends(takeover, calls):
    for _ in range(warmup.MAX_STEPS_WITHOUT_WAYPOINT):
        assert takeover.before_update(point_at("other")) is None
    with pytest.raises(SystemExit, match="another call"):
        takeover.before_update(point_at("other"))
    assert set(calls) == {"choose record"}


def test_source_without_tensors_is_never_resumed(takeover, calls, script, source):
    source.has_tensors = False
    takeover.before_update(point_at("train"))
    assert calls == UNTIL_TENSORS[:-1]
    assert script.restores == [(7, False)]
    assert takeover.phase is TakeoverPhase.DONE


@pytest.mark.parametrize("call", ["restore heap", "check update", "restart loaders"])
def test_inexact_result_reaches_the_source(takeover, calls, source, mirror, call):
    calls.results[call] = "it differs"
    pass_commit_point(takeover)
    assert source.inexact_reasons == ["it differs"]


@pytest.mark.parametrize(
    ("call", "phase"),
    [
        ("choose record", TakeoverPhase.WARM_UP),
        ("end warm-up", TakeoverPhase.WARM_UP),
        ("restore heap", TakeoverPhase.RESTORE_HEAP),
        ("load tensors", TakeoverPhase.LOAD_TENSORS),
        ("record update", TakeoverPhase.UPDATE),
        ("resume", TakeoverPhase.RESUME),
    ],
)
def test_error_ends_the_takeover_in_its_phase(takeover, calls, mirror, call, phase):
    calls.results[call] = RestoreError("it has failed")
    with pytest.raises(SystemExit, match="it has failed"):
        pass_commit_point(takeover)
    assert calls[-1] == call
    assert takeover.phase is phase
