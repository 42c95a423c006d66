"""The tool behind `make mutate`, on a small repository of its own."""

import ast
import os
import threading
from unittest.mock import Mock

import pytest

from tests.mutation.__main__ import main
from tests.mutation.mutants import MutationError, changed_mutants, git, mutants_of, named_mutants
from tests.mutation.relevance import Relevance
from tests.mutation.trial import MAX_UNRELIABLE_TESTS, Outcome, try_mutant
from tests.mutation.workspace import PytestRun, Workspace
from tests.support.lanes import ROOT

MODULE = "keepstep/limits.py"
SOURCE = """\
def clamp(value, log):
    log.append(value)
    if value > 9:
        return 9
    return value
"""
GUARD = f"{MODULE}:3:7:guard"
TEST_FILE = "tests/unit/test_limits.py"


def write(root, path, text):
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).write_text(text)


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    write(tmp_path, MODULE, SOURCE)
    for path in ("keepstep/__init__.py", "tests/__init__.py", "pytest.ini"):
        write(tmp_path, path, "")
    write(tmp_path, "tests/mutation/plugin.py", (ROOT / "tests/mutation/plugin.py").read_text())
    git(tmp_path, "init")
    git(tmp_path, "add", ".")
    git(tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-m", "Start")
    return tmp_path


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("if a: return", ["if False: return"]),
        ("if (a := b) is None: return", ["if (a := b) is None and False: return"]),
        ("return a and b and c", ["return b and c", "return a and c", "return a and b"]),
        ("return 'é', (a or\n b)", ["return 'é', b", "return 'é', a"]),
        ("return (a := b) and a", ["return (a := b)"]),
        ("await call(\n a,\n)", ["None"]),
        ("a.b, a.c = d", ["None"]),
        ("a += 1", ["None"]),
        ("a, b.c = d", []),
        ("def __init__(self): self.a = 1", []),
    ],
)
def test_mutation_drops_one_thing_without_moving_other_lines(tmp_path, statement, expected):
    template = "register()\nasync def function():\n    {}\nlast = 1\n"
    source = template.format(statement).encode()
    (tmp_path / "module.py").write_bytes(source)
    results = [mutant.apply(source) for mutant in mutants_of(tmp_path, "module.py")]
    assert [ast.dump(ast.parse(result)) for result in results] == [
        ast.dump(ast.parse(template.format(text))) for text in expected
    ]
    assert all(result.count(b"\n") == source.count(b"\n") for result in results)


def test_only_new_lines_of_a_renamed_file_are_mutated(root):
    git(root, "mv", MODULE, "keepstep/bounds.py")
    write(root, "keepstep/bounds.py", SOURCE.replace("> 9", ">= 9"))
    assert [mutant.name for mutant in changed_mutants(root, "HEAD")] == ["keepstep/bounds.py:3:7:guard"]


@pytest.mark.slow
def test_seed_decides_the_sample(root, capsys):
    write(root, "keepstep/untracked.py", SOURCE * 10)

    def sample(seed):
        assert main(["--list", "--count", "3", "--seed", seed], root) == 0
        heading, *mutants = capsys.readouterr().out.splitlines()
        assert heading.startswith("3 of 20 mutants")
        return mutants

    assert sample("1") == sample("1") != sample("2")


def test_nearest_unit_tests_come_first(root):
    write(root, "tests/sim/test_unrelated.py", "")
    write(root, "tests/unit/test_importer.py", "from keepstep import (\n    limits,\n)")
    write(root, TEST_FILE, "from keepstep.limits import clamp")
    write(root, "tests/transparent/test_job.py", "from keepstep.limits import clamp")
    [mutant] = named_mutants(root, GUARD)
    expected = [TEST_FILE, "tests/unit/test_importer.py", "tests/sim/test_unrelated.py"]
    assert Relevance(root).nearest_first(mutant) == expected


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--since", "nowhere"], "'nowhere' is not a commit"),
        ([], "nothing to mutate has changed since HEAD"),
        (["keepstep/missing.py:3"], "is not a source file"),
        (["keepstep/../tests/__init__.py"], "is not a source file"),
        ([f"{MODULE}:1"], "there is no mutant at"),
        ([GUARD, "--tests", "tests/missing"], "'tests/missing' is not a file or folder"),
    ],
)
def test_bad_input_gets_one_error(root, capsys, arguments, message):
    assert main(arguments, root) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert message in line


PASSES = PytestRun(passed=frozenset({"other"}))
FAILS = PytestRun(stopped_at="test")
HANGS = PytestRun(stopped_at="test", timed_out=True)


@pytest.mark.parametrize(
    ("runs", "outcome"),
    [
        pytest.param([PASSES], Outcome.SURVIVED, id="no failure"),
        pytest.param([FAILS, PASSES, FAILS], Outcome.CAUGHT, id="repeatable failure"),
        pytest.param([FAILS, FAILS, PASSES], Outcome.SURVIVED, id="broken test"),
        pytest.param([FAILS, PytestRun(), PASSES], Outcome.SURVIVED, id="skipped control"),
        pytest.param([FAILS, PASSES, PASSES, PASSES], Outcome.SURVIVED, id="flaky test"),
        pytest.param([HANGS], Outcome.TIMED_OUT, id="hang"),
        pytest.param([FAILS, PASSES, HANGS], Outcome.TIMED_OUT, id="hang in the repetition"),
        pytest.param([FAILS, FAILS] * MAX_UNRELIABLE_TESTS, Outcome.UNDECIDED, id="broken suite"),
    ],
)
def test_only_a_failure_that_depends_on_the_mutation_is_a_catch(runs, outcome):
    workspace = Mock(run=Mock(side_effect=runs))
    assert try_mutant(workspace, Mock(), ["file"]).outcome is outcome
    assert workspace.run.call_count == len(runs)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_hanging_pytest_is_ended(root, tmp_path_factory, is_cancelled):
    write(root, TEST_FILE, "import time\ntime.sleep(600)")
    cancelled = threading.Event()
    workspace = Workspace(root, tmp_path_factory.mktemp("copy"), cancelled, timeout_s=0.1, slow_files=1)
    if is_cancelled:
        cancelled.set()
        with pytest.raises(MutationError, match="cancelled"):
            workspace.run([TEST_FILE], None)
    else:
        assert workspace.run([TEST_FILE], None) == PytestRun(stopped_at=TEST_FILE, timed_out=True)


@pytest.mark.slow
def test_unprivileged_subprocess_sees_the_mutant_in_a_copy(root, capsys):
    tests = """
import os, subprocess, sys

def test_broken():
    assert False

def test_limit():
    assert 0 not in os.getresuid()
    code = "from keepstep.limits import clamp; assert clamp(10, []) == 9"
    if subprocess.call([sys.executable, "-c", code], cwd="/"):
        os._exit(1)  # a crash counts as a failure
"""
    write(root, TEST_FILE, tests)
    modified_ns = (root / MODULE).stat().st_mtime_ns
    assert main([GUARD], root) == 0
    assert capsys.readouterr().out.splitlines() == [
        f"[1/1] caught: {GUARD}",
        "    clamp() without `value > 9`",
        f"    {TEST_FILE}::test_limit",
        f"    failed for another reason: {TEST_FILE}::test_broken",
        "1 caught, 0 survived, 0 timed out, 0 undecided",
    ]
    assert (root / MODULE).stat().st_mtime_ns == modified_ns
