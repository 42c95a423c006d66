"""A change that a position in the data depends on continues with the right sample, or is refused."""

from __future__ import annotations

import pytest

from keepstep.transparent.problems import RestoreError

SETUP = """
import argparse, itertools, pathlib, torch
torch.manual_seed(0)
from torch.utils.data import DataLoader, IterableDataset
args = argparse.Namespace(
    size=2,
    period=1,
    source='a',
    out='here',
    steps=5,
    seed=1,
)
data = list(range(12))
def read(path):
    yield from pathlib.Path(path).read_text().split()
class Lines(IterableDataset):
    def __init__(self, args): self.args = args
    def __iter__(self): return iter(pathlib.Path(self.args.source).read_text().split())
class GlobalLines(IterableDataset):
    def __iter__(self): return iter(pathlib.Path(args.source).read_text().split())
def load(data, **options): return DataLoader(data, args.size, collate_fn=list, **options)
def logged(items, label): yield from items
def count(*args): return len(args)
def cut(index, width): return data[index * width :][:width]
"""
SIZE = {"size=2": "size=3"}
PERIOD = {"period=1": "period=2"}
SOURCE = {"source='a'": "source='b'"}
STEPS = {"steps=5": "steps=6"}


@pytest.fixture(autouse=True)
def sources(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "ab":
        (tmp_path / name).write_text("\n".join(f"{name}{row}" for row in range(12)))


def script(loop):
    return f"{SETUP}{loop}\n    log.append(x)\n    step()\n"


REFUSED = [
    ("for x in load(data, drop_last=True):", SIZE, "batch_size was 2 and is 3"),
    ("loader = load(data)\nfor x in loader:\n    len(loader)", SIZE, "batch_size was 2 and is 3"),
    ("for x in range(0, 12, args.size):", SIZE, "only the limit"),
    ("for x in range(args.size, 12):", SIZE, "was at 2 in the first step and is at 3"),
    ("for n in range(5):\n    x = cut(n, args.size)", SIZE, "args.size was 2 and is 3"),
    ("for x in [tuple(data[i : i + args.size]) for i in range(0, 12, args.size)]:", SIZE, "old items"),
    ("for n, x in enumerate(data):\n    if (n + 1) % args.period: continue", PERIOD, "args.period was 1"),
    ("x = 0\nwhile x < 9:\n    x += 1\n    if x % args.period: continue", PERIOD, "args.period was 1"),
    ("for x in load(Lines(args)):", SOURCE, "args.source was 'a' and is 'b'"),
    ("for x in load(GlobalLines()):", SOURCE, "args.source was 'a' and is 'b'"),
    ("for x in read(args.source):", SOURCE, "was 'a' and is 'b'"),
    ("for x in open(args.source):", SOURCE, "read a and reads b"),
    ("for x in load(data):", {"range(12)": "range(9)"}, "had 12 samples and has 9"),
    ("for x in load(data, shuffle=True):", {"range(12)": "range(9)"}, "had 12 samples and has 9"),
]


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize(("loop", "changes", "reason"), REFUSED)
def test_new_unit_of_a_position_is_refused(resume, loop, changes, reason):
    with pytest.raises(RestoreError, match=reason):
        resume(script(loop), changes)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("loop", [case[0] for case in REFUSED])
def test_other_settings_of_the_same_loop_are_applied(resume, loop):
    _, report = resume(script(loop), {"'here'": "'there'"} | STEPS)
    assert report.applied == ["args.out was 'here' and is 'there'", "args.steps was 5 and is 6"]


@pytest.mark.parametrize(
    ("loop", "changes", "rest"),
    [
        ("for x in load(data):", SIZE, [[6, 7, 8], [9, 10, 11]]),
        (
            "at = 0\nwhile at < 12:\n    x = data[at : at + args.size]; at += args.size",
            SIZE,
            [[6, 7, 8], [9, 10, 11]],
        ),
        (
            "rows = iter(data)\nfor n in range(5):\n    x = [next(rows) for _ in range(args.period)]",
            PERIOD,
            [[3, 4], [5, 6]],
        ),
        ("for x in load(list(read(args.source))[:8]):", SOURCE, [["b6", "b7"]]),
        ("for x in itertools.islice(data, args.steps):", STEPS, [3, 4, 5]),
        ("for x in logged(range(args.steps), f'of {args.steps}'):", STEPS, [3, 4, 5]),
        ("for x in data[: args.steps]:", STEPS, [3, 4, 5]),
        ("for x in list((0, 1, 2, 3)):", {"0, 1, 2, 3": "3, 2, 1, 0"}, [3]),
    ],
)
def test_position_that_keeps_its_meaning_continues_with_the_next_sample(resume, loop, changes, rest):
    assert resume(script(loop), changes)[0][3:] == rest


@pytest.mark.slow
def test_new_seed_is_not_listed_as_applied(resume):
    _, report = resume(script("for x in data:"), {"seed=1": "seed=2"})
    assert not report.applied and report.kept[0].startswith("args.seed was 1 and is 2, but")


OWN_START = "own = pathlib.Path('own'); start = int(own.exists()) * 2; own.touch()\n"


def test_limit_is_applied_without_the_start_from_the_jobs_own_file(resume):
    loop = f"{OWN_START}for x in range(start, args.steps):"
    assert resume(script(loop), STEPS, own_files=["own"])[0] == list(range(6))


def test_value_that_may_come_from_the_jobs_own_file_is_refused(resume):
    loop = f"{OWN_START}for n in range(args.steps):\n    x = start + n"
    with pytest.raises(RestoreError, match="start was 0 and is 2, but it may come from own"):
        resume(script(loop), STEPS, own_files=["own"])
