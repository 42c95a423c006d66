"""Runs two versions of a script in this process, and restores a snapshot of the first into the second."""

from __future__ import annotations

import contextlib
import sys
import textwrap
import types
from collections import Counter

import pytest

from keepstep.transparent.capture import Captured, CommitPoint
from keepstep.transparent.changes.adaptation import RecordAdaptation
from keepstep.transparent.changes.review import SetupCauses
from keepstep.transparent.changes.sources import SourceEdit
from keepstep.transparent.loaders.detaching import InlineStorages
from keepstep.transparent.records import CommitRecord, CommitState, WarmupRoute
from keepstep.transparent.snapshot import Heap, decode
from keepstep.transparent.snapshot.modules import UserModules


@pytest.fixture
def resume(monkeypatch):
    """Return a function that stops a script at its third `step()`, edits it, and returns its `log` and the report."""
    monkeypatch.setattr(UserModules, "current", lambda self: {})

    def run(source, at_step):
        heap, main, states = Heap(InlineStorages({})), types.ModuleType("__main__"), []

        def step():
            point = CommitPoint(types.SimpleNamespace(param_groups=[]), sys._getframe(1))
            snapshot = heap.capture(point.stack(), None)
            assert not snapshot.problems
            tensors, site = (b'{"next_slot": 0}', b"{}"), f"{snapshot.site}/0"
            states.append(
                CommitState(step=len(states), site=site, heap=snapshot.pages, tensors=tensors, groups=b"")
            )
            at_step(heap, point, states[-1])

        main.log = []
        with monkeypatch.context() as patch, contextlib.suppress(SystemExit):
            patch.setattr("builtins.step", step, raising=False)
            patch.setitem(sys.modules, "__main__", main)
            exec(compile(source, "train.py", "exec", dont_inherit=True), vars(main))
        return main.log, states

    def resume(old, replacements, *, merges=True, saved_step=2, own_files=()):
        new = old = textwrap.dedent(old)
        for before, after in replacements.items():
            assert before in new
            new = new.replace(before, after)
        _, states = run(old, lambda heap, point, state: state.step == saved_step and sys.exit())
        record = CommitRecord(states[-1], WarmupRoute(first_heaps={states[0].site: states[0].heap}))
        edit = SourceEdit("train.py", old.encode(), new.encode())
        assert edit.is_cosmetic != merges
        adaptation = RecordAdaptation(record, {"__main__": edit}, None, merges=merges)

        def restore(heap, point, state):
            if state.step == 0:
                adaptation.arrive(
                    point, Captured(state, Counter(), ()), None, SetupCauses(own_files=own_files)
                )
                heap.restore(decode(adaptation.finish().state.heap), point.stack())

        return run(new, restore)[0], adaptation.report

    return resume
