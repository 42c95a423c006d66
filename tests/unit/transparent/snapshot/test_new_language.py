"""Snapshots of what recent versions of Python have added to the language, or run in another way."""

import sys

import pytest

from tests.unit.transparent.snapshot.running import assert_restorable, write_script

pytestmark = pytest.mark.slow
from_3_15 = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")


def test_loops_over_built_in_sequences_continue_at_their_positions(tmp_path):
    """From Python 3.15 on, these loops have an index and no iterator."""
    script = """
        def pieces(items):
            yield from items[:]
            for item in items:
                yield item
        seen, queue = [], [0, 1]
        sources = [pieces(items) for items in ([1, 2, 3], (4, 5, 6), "aäc", b"xyz")]
        lazy = (item * 2 for item in queue)
        def step():
            seen.append([next(source, None) for source in [*sources, lazy]])
            commit()
        for task in queue:
            for letter in "ab":
                for number in (1, 2):
                    seen.append((task, letter, number, [step() or byte for byte in b"pq"]))
            if task == 0:
                queue.append(7)
        report(seen)
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


def test_generator_that_was_closed_before_its_start_is_not_reported(tmp_path):
    """On Python 3.12, such a generator still refers to its arguments."""
    script = """
        def batches(rows):
            yield from rows
        unused = batches([1, 2])
        unused.close()
        for step in range(4):
            commit()
        report(list(unused))
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


@from_3_15
def test_lazy_imports_are_restored_before_and_after_their_first_use(tmp_path):
    (tmp_path / "tally.py").write_text("lazy import colorsys\nCOUNTS = []\n")
    script = """
        import os, sys
        sys.path.insert(0, os.getcwd())
        lazy import fractions, wave
        lazy from tally import COUNTS
        lazy from textwrap import indent
        if "restore" in sys.orig_argv:
            indent("only the replacement has used this", "")
        for step in range(4):
            commit()
            if step >= 1:
                COUNTS.append(str(fractions.Fraction(step, 4)))
        import tally
        report((COUNTS, COUNTS is tally.COUNTS, indent("a", ">"), tally.colorsys.ONE_THIRD, "wave" in sys.modules))
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


@from_3_15
def test_frozendicts_and_sentinels_are_restored(tmp_path):
    script = """
        MISSING = sentinel("MISSING")
        class Settings(frozendict):
            pass
        def main():
            local = sentinel("local")
            history = []
            state = frozendict(history=history, best=MISSING, own=local)
            settings = Settings(rate=1)
            settings.notes = []
            keys = iter(frozendict(a=1, b=2, c=3, d=4).items())
            counts = {frozendict(step=-1): 0}
            for step in range(4):
                commit()
                state["history"].append((next(keys), state["best"] is MISSING, state["own"] is local))
                state |= {"best": step if step % 2 else MISSING}
                settings.notes.append(step)
                counts[frozendict(step=step)] = len(counts)
            return history, type(settings).__name__, dict(settings), settings.notes, counts[frozendict(step=1)]
        report(main())
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)
