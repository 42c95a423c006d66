"""Loaders that prefetch in threads are restored through their own methods, and their batches are checked."""

import json
import os
import shutil
import subprocess
import sys
import threading
from pathlib import Path
from unittest import mock

import pytest

from keepstep.transparent.collectives.groups import LoggedGroup
from keepstep.transparent.loaders.prefetching import discovery, positions
from keepstep.transparent.loaders.prefetching.positions import (
    END,
    NEW_ITERATION,
    PositionLog,
    entry_of,
    repeat_entries,
)
from tests.unit.transparent.snapshot.running import ENVIRONMENT

PRELUDE = "import random, sys, torch; sys.path.insert(0, {folder!r}); from feeders import *"
STEPS = "\nfor step in range(76): commit(next(loader))"
ZIPPED = "\nfor step, batch in zip(range(76), loader): commit(batch)"
EPOCHS = "\nfor epoch in range(3):\n loader.epoch = epoch\n for batch in loader: commit(batch)"
NODES = """
sampler = torch.utils.data.DistributedSampler(range(45), 1, 0)
source = nodes.SamplerWrapper(sampler)
mapper = nodes.ParallelMapper(source, abs, 2)
loader = nodes.Loader(nodes.Prefetcher(mapper, 2))
"""
VALIDATION = """
loader, validation = Counting(), Counting(str)
for step in range(20):
    batch = [next(loader)]
    if step % 6 == 5:
        batch += next(validation), next(validation)
        validation.load_state_dict({"taken": step})
    commit(batch)
"""
LATE = "loader = Lazy()\nfor step in range(9): commit(step % 3 == 2 and [next(loader) for _ in range({})])"
# The pool's tasks end before the commit points in only one of the processes.
RACE = """
loader = Pooled(3)
for step in range(20):
    batch = next(loader)
    if commit.__self__.target {} "rank":
        concurrent.futures.wait(loader.futures)
    commit(batch)
"""
OWN_DRAW = "torch.rand(1, generator=torch.Generator().manual_seed(n))"
ANEW = "for epoch in range(3):\n for _, batch in zip(range(9), Counting({})): commit(batch)"
SET_EPOCH = """
loader = Sampled(torch.utils.data.DistributedSampler(range(20), 1, 0))
for epoch in range(3):
    {}.set_epoch(epoch)
    for batch in loader: commit(batch)
"""
CALLS = "loader = Counting()\nfor step in range(30): commit((next(loader), {}))"
EXACT = {
    "sampler's epoch": (SET_EPOCH.format("loader.sampler"), [19, 20, 30, 45]),
    "private epoch": (SET_EPOCH.format("loader"), [30]),
    "method that only reads": (CALLS.format("loader.progress()"), [20]),
    "live state": ("loader = Counting(Slotted)" + ZIPPED, [0, 70]),
    "state that is ahead": ("loader = Ahead()" + STEPS, [0, 2, 32, 33, 36, 70]),
    "iteration that rewinds": ("loader = Rewinding()" + ZIPPED, [1, 40]),
    "generator": ("loader = Epochs()" + EPOCHS, [0, 20, 44, 45, 79, 91]),
    "separate iterator": ("loader = WithReader()" + EPOCHS, [0, 50, 91]),
    "nested": ("inner = Counting(); loader = Doubling(inner)" + STEPS, [0, 40]),
    "pool": ("loader = Pooled(3)" + STEPS, [40]),
    "pool that is idle between steps": ("loader = Pooled(0)" + STEPS, [40]),
    "script that loads a state": (VALIDATION, [3, 12]),
    "copied only on the rank": (RACE.format("=="), [12]),
    "copied only in the warm-up": (RACE.format("!="), [12]),
    "started late": (LATE.format(12), [1, 3, 6]),
    "started late for one batch": (LATE.format(1), [3, 6]),
    "own generator": (f"loader = Lazy(lambda n: {OWN_DRAW})" + STEPS, [0, 20]),
    "large state": ("loader = Buffered()" + STEPS, [20]),
    "torchdata": (NODES + EPOCHS, [0, 20, 44, 45, 100]),
}
INEXACT = {
    "called its next_batch()": (CALLS.format("step == 20 and loader.next_batch()"), [20]),
    "came out differently": ("loader = Forgetful()" + STEPS, [40]),
    "leaves out its attribute tokens": ("loader = Tallying()" + STEPS, [40]),
    "global random number generator": ("loader = Counting(lambda _: random.random())" + STEPS, [40]),
    "may not continue exactly": (ANEW.format("(100 * epoch).__add__"), [20]),
}
UNVERIFIED = {
    "<torch.random>": (f"loader = Lazy(lambda n: {OWN_DRAW} + torch.rand(1))" + STEPS, []),
    "cannot check its position": ("loader = Counting(lambda n: torch.ones(1, device='meta'))" + STEPS, []),
    "makes this prefetching loader anew": (ANEW.format(""), []),
}
UNPROTECTED = {
    "without a call of next()": ("loader = Counting()\nfor _ in range(76): commit(loader.next_batch())", []),
    "load_state_dict()": ("loader = Unseen()" + ZIPPED, []),
    "prefetches in a thread": (
        "held = WithReader(); older = iter(held); newer = iter(held)\nfor n in range(76): commit(older and newer and n)",
        [],
    ),
    "ZeroDivisionError": ("loader = Acting(lambda: 1 / 0)" + STEPS, []),
    "has state_dict() and load_state_dict()": ("loader = Acting(torch.nn.Linear(1, 1))" + STEPS, []),
}


def run_cases(folder, cases, place="site-packages", imports=""):
    (folder / place).mkdir()
    shutil.copy(Path(__file__).with_name("prefetching_samples.py"), folder / place / "feeders.py")
    prelude = PRELUDE.format(folder=str(folder / place)) + imports
    command = [sys.executable, Path(__file__).with_name("prefetching_driver.py"), prelude, json.dumps(cases)]
    subprocess.run(command, cwd=folder, env=os.environ | ENVIRONMENT, check=True, timeout=500)

    def report_of(name, target="rank"):
        report = json.loads((folder / f"{name}-{target}.json").read_text())
        assert "error" not in report, report["error"]
        return report

    return report_of


def assert_exact(report_of, name):
    rank = report_of(name)
    assert not {*rank["problems"], *rank["omissions"]}
    for step in EXACT[name][1]:
        replacement = report_of(name, step)
        assert replacement["inexact"] is None, step
        assert replacement["batches"][1:] == rank["batches"][step + 1 :], step


@pytest.mark.slow
def test_replacement_continues_a_prefetching_loader(tmp_path):
    assert_exact(run_cases(tmp_path, {"live state": EXACT["live state"]}), "live state")


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(600)
class TestKindsOfLoaders:
    @pytest.fixture(scope="class", params=["site-packages", "project"])
    @classmethod
    def report_of(cls, request, tmp_path_factory):
        cases = EXACT | INEXACT | UNVERIFIED | UNPROTECTED
        folder = tmp_path_factory.mktemp("prefetchers")
        return run_cases(folder, cases, request.param, "; from torchdata import nodes")

    @pytest.mark.parametrize("name", EXACT)
    def test_replacement_gets_the_ranks_batches(self, report_of, name):
        assert_exact(report_of, name)

    @pytest.mark.parametrize("reason", INEXACT)
    def test_wrong_restore_is_reported(self, report_of, reason):
        assert reason in report_of(reason, *INEXACT[reason][1])["inexact"]

    @pytest.mark.parametrize("reason", UNVERIFIED)
    def test_healthy_job_learns_what_cannot_be_checked(self, report_of, reason):
        assert reason in report_of(reason)["omissions"][-1]

    @pytest.mark.parametrize("reason", UNPROTECTED)
    def test_job_trains_on_without_protection(self, report_of, reason):
        assert reason in report_of(reason)["problems"][-1]
        assert report_of(reason)["batches"] == list(map(str, range(76)))

    def test_large_state_is_sent_only_now_and_then(self, report_of):
        sizes = report_of("large state")["new_bytes"]
        assert [step for step, size in enumerate(sizes) if size > 1 << 20] == [0, 33, 65]


def saves_of(log, read_state, batches):
    """Take batches within one step, and return the number of saves."""
    saves = 0
    for batch in range(batches):
        if log.is_save_due():
            log.save(read_state)
            saves += 1
        log.add(batch)
    return saves


@pytest.fixture
def log(monkeypatch):
    monkeypatch.setattr(positions, "WORK_PER_COST", 0)
    return PositionLog()


def test_log_stays_short(log):
    saves_of(log, dict, 1000)
    assert [len(log.entries_after(position)) for position in log.positions] == [40, 8]


def test_large_state_is_saved_once_however_many_batches_a_step_takes(log):
    assert saves_of(log, lambda: bytes(1 << 20), 1000) == 1


def test_state_over_the_limit_is_given_up(log, monkeypatch):
    monkeypatch.setattr(positions, "MAX_POSITION_BYTES", 1 << 20)
    assert saves_of(log, lambda: bytes(2 << 20), 1000) == positions.MAX_FAILED_SAVES
    assert "larger than 1 MiB" in log.failure


def test_one_failed_save_keeps_the_older_position(log):
    saves_of(log, [{}].pop, 40)
    assert "IndexError" in log.failure
    assert len(log.entries_after(*log.positions)) == 40


def test_method_that_blocks_is_called_once(log, monkeypatch):
    monkeypatch.setattr(positions, "SAVE_TIMEOUT_S", 0.01)
    released = threading.Event()
    try:
        assert saves_of(log, released.wait, 100) == 1
    finally:
        released.set()
    assert "no result within" in log.failure


@pytest.mark.parametrize(("is_filling", "steps"), [(False, 2), (True, 34)])
def test_state_that_changes_without_batches_is_noticed(log, is_filling, steps):
    log.save(dict)
    for _ in range(steps):
        assert not log.moves_unseen
        log.note_commit(lambda: log.steps, lambda: is_filling)
    assert log.moves_unseen


def test_collective_in_a_save_is_not_issued(log):
    log.save(lambda: LoggedGroup.collective(None, "allreduce", ()))
    assert "allreduce: the other ranks take no part" in log.failure


@pytest.mark.parametrize(
    ("given", "rest"),
    [
        ("abcde", "e"),
        ("cde", "e"),
        ("de", "e"),
        ("efghi", None),
        ("zabcd", None),
        ("abxd", None),
        ("ab", None),
    ],
)
def test_checksums_show_where_a_loaded_state_stands(given, rest):
    iterator = iter(given)
    is_same = repeat_entries(list(map(entry_of, "abcd")), iterator, pytest.fail, "a loader")
    assert ("".join(iterator) if is_same else None) == rest


def test_end_of_an_epoch_alone_proves_nothing():
    assert not repeat_entries([entry_of("a"), END, NEW_ITERATION], None, lambda: iter(""), "a loader")


def test_iterator_that_cannot_be_patched_keeps_its_length():
    class Sized:
        __slots__ = ()

        def __next__(self):
            raise StopIteration

        def __len__(self):
            return 7

    prefetcher = mock.Mock(has_unseen_batches=False)
    assert len(discovery._note_iteration(prefetcher, Sized())) == 7
    assert prefetcher.has_unseen_batches
