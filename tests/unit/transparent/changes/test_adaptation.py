"""A snapshot of one version of a script is restored into another. Both run in this process, without tensors."""

from __future__ import annotations

import ast

import pytest

from keepstep.transparent.problems import RestoreError

FORMATTED = '''
import contextlib, sys

def numbers(start):
    """Count."""
    try:
        total = 0; other = total
        while True:
            total += (
                start
            )
            yield total, sys._getframe().f_lineno
    finally:
        pass

def main():
    source = numbers(5)
    first, second = (lambda: 1), (lambda: 2)
    with contextlib.nullcontext():
        for n in range(4):
            value, line = next(source)  # the source is suspended
            first, second = second, first
            step(
            )
            log.append((value, first()))
    log.append(line)
main()
'''


def test_reformatted_script_continues_with_its_new_line_numbers(resume):
    new = ast.unparse(ast.parse(FORMATTED)).replace('"""Count."""', "# Count.")
    log, _ = resume(FORMATTED, {FORMATTED: new}, merges=False)
    assert log == [(5, 2), (10, 1), (15, 2), (20, 1), new[: new.index("yield")].count("\n") + 1]


LOOP = """
import dataclasses, functools, itertools, pathlib, random
import numpy as np
{}
for n in range(4):
    {}
    step()
    log.append({})
"""
DATACLASS = "@dataclasses.dataclass\nclass Config:\n    a: int = 1\nconfig = Config()"
METER = (
    "class Meter:\n    def read(self): return self.total\nmeter = Meter(); meter.total = 0; read = meter.read"
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "body", "logged", "replacements", "expected"),
    [
        ("rate = 1; total = 0", "total += rate", "total", {"rate = 1": "rate = 10"}, [1, 2, 3, 13]),
        ("", "pass", "n", {"range(4)": "range(6)"}, [0, 1, 2, 3, 4, 5]),
        ("", "pass", "n", {"range(4)": "range(2)"}, [0, 1, 2]),
        ("out = pathlib.Path('a')", "pass", "str(out)", {"'a'": "'b'"}, [*"aabb"]),
        ("stops = [1]", "pass", "sum(stops)", {"[1]": "[1, 5]"}, [1, 1, 6, 6]),
        ("stops = {1}", "pass", "sum(stops)", {"{1}": "{1, 5}"}, [1, 1, 6, 6]),
        ("rates = np.arange(5)", "pass", "rates[-1]", {"(5)": "(9)"}, [4, 4, 8, 8]),
        (
            "files = list(map(str, range(5000)))",
            "pass",
            "len(files)",
            {"5000": "6000"},
            [5000, 5000, 6000, 6000],
        ),
        (
            "k = 1; raw = bytearray(1); view = np.frombuffer(raw, 'u1')",
            "raw[0] += k",
            "view[0]",
            {"k = 1": "k = 5"},
            [1, 2, 3, 8],
        ),
        ("pick = min", "pass", "pick(1, 2)", {"min": "max"}, [1, 1, 2, 2]),
        ("f = functools.partial(pow, exp=1)", "pass", "f(n)", {"exp=1": "exp=2"}, [0, 1, 4, 9]),
        (
            "def f(x): return x",
            "pass",
            "f(n)",
            {"(x): return x": "(x, k=2): return g(x) * k\ng = abs"},
            [0, 1, 4, 6],
        ),
        ("@functools.cache\ndef f(x): return x", "pass", "f(n)", {"return x": "return -x"}, [0, 1, -2, -3]),
        (
            "f = lambda: 1",
            "pass",
            "f()",
            {"f = lambda: 1": "g = lambda: 2\nf = lambda: g() + 1"},
            [1, 1, 3, 3],
        ),
        (
            DATACLASS,
            "config.a += 1",
            "config.a",
            {"int = 1": "int = 1\n    b: int = 10", "(config.a)": "(config.a + config.b)"},
            [2, 3, 14, 15],
        ),
        (
            METER,
            "meter.total += 1",
            "read()",
            {"self.total\n": "self.twice\n    @property\n    def twice(self): return 2 * self.total\n"},
            [1, 2, 6, 8],
        ),
        (
            "tasks = [{'w': 1}, {'w': 1}]",
            "task = tasks[n > 0]",
            "task['w']",
            {"[{'w': 1}": "[{'w': 7}"},
            [1, 1, 1, 1],
        ),
        ("tasks = [{'w': 1}, {'w': 1}]", "task = tasks[n > 0]", "task['w']", {"1}]": "7}]"}, [1, 1, 7, 7]),
        (
            "order = [0, 1, 2]",
            "n == 1 and order.reverse()",
            "sum(order)",
            {"0, 1, 2": "1, 2, 0"},
            [3, 3, 3, 3],
        ),
        (
            "group = {'params': [], 'lr': 32.0}",
            "group['lr'] /= 2",
            "group['lr']",
            {"32.0": "8.0"},
            [16, 8, 1, 0.5],
        ),
        (
            "total = 0",
            "total += 1",
            "total",
            {"total += 1": "extra = 5\n    total += abs(extra)"},
            [1, 2, 3, 8],
        ),
    ],
)
def test_change_takes_effect_after_the_saved_step(resume, setup, body, logged, replacements, expected):
    assert resume(LOOP.format(setup, body, logged), replacements)[0] == expected


NESTED = """
def main():
    scale, total = 2, 0
    def report(): return scale
    for n in range(4):
        total += scale
        step()
        log.append(report())
main()
"""


def test_nested_function_may_use_other_variables(resume):
    assert resume(NESTED, {"return scale": "return total"})[0] == [2, 2, 6, 8]


def test_report_names_each_value_without_secrets(resume):
    script = LOOP.format("rate = 1; left = 100; hub_token = 'old'", "left -= rate", "left")
    _, report = resume(script, {"rate = 1": "rate = 2", "100": "200", "'old'": "'new'"})
    assert report.applied == ["rate was 1 and is 2", "hub_token has changed"]
    assert report.kept == ["left starts differently now, but continues with 97"]


@pytest.mark.parametrize(
    ("setup", "body", "replacements", "reason"),
    [
        ("total = 0", "total += 1", {"total": "count"}, "total seems to have been renamed to count"),
        (
            "seen = []",
            "seen.append(n)",
            {"seen = []": "seen = bytearray()"},
            "seen was .0., which training has changed",
        ),
        ("", "pass", {"range(4)": "map(abs, range(4))"}, "a loop or `with` block around"),
        ("", "pass", {"    step()": "    for _ in range(2): step()"}, "a loop or `with` block around"),
        ("", "pass", {"step()": "step(); step()"}, "train.py:7 leads to optimizer.step"),
        (
            "def read():\n    rng = random.Random(0)\n    while True: yield 1 + rng.random()\nsource = read()",
            "next(source)",
            {"yield 1": "yield 2"},
            "source .*read",
        ),
    ],
)
def test_change_that_cannot_be_merged_is_refused_by_name(resume, setup, body, replacements, reason):
    with pytest.raises(RestoreError, match=reason):
        resume(LOOP.format(setup, body, "n"), replacements)


def test_new_view_of_trained_memory_is_reported_instead_of_overwriting_it(resume):
    script = LOOP.format("raw = bytearray(1); view = [0]", "raw[0] += len(view)", "raw[0]")
    log, report = resume(script, {"= [0]": "= np.frombuffer(raw, 'u1')"})
    assert log == [1, 2, 3, 4]
    assert any(text.startswith("view ") and "a copy" in text for text in report.kept)
