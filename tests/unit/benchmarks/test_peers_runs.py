"""The comparison runs every system once per round, saves each run and reports what it could not run."""

import json
import signal
import sys
from pathlib import Path

import pytest

from benchmarks import peers, peers_page
from benchmarks.comparison import environment, shape
from benchmarks.comparison.figures import Result
from benchmarks.comparison.runs import Fault, Outcome, Run, Step, System, describe_progress
from benchmarks.comparison.systems import FAULTS, SYSTEMS


class Machine:
    """Replaces the runs of the benchmark, and interrupts it after `limit` of them."""

    def __init__(self) -> None:
        self.ran: list[str] = []
        self.limit = 100

    def measure(self, system: System, plan: peers.Plan, log: Path) -> Result:
        if len(self.ran) == self.limit:
            raise KeyboardInterrupt
        self.ran.append(system.name)
        return Result(name=system.name, title=system.title, failure="exited early")


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    fake = Machine()
    monkeypatch.setattr(peers, "measure", fake.measure)
    monkeypatch.setattr(peers, "commit", lambda: "abc1234")
    monkeypatch.setattr(environment, "ready", lambda: True)
    monkeypatch.setattr(peers_page, "write", lambda *_: None)
    return fake


def test_each_round_has_every_system_once_in_another_order() -> None:
    rounds = [tuple(name for at, name in peers.FULL.order() if at == number) for number in (1, 2, 3)]
    assert all(sorted(names) == sorted(system.name for system in SYSTEMS) for names in rounds)
    assert len(set(rounds)) == 3


def test_interrupted_benchmark_resumes_without_repeating_failed_runs(
    machine: Machine, tmp_path: Path
) -> None:
    path = tmp_path / "peers.json"
    machine.limit = 9
    with pytest.raises(KeyboardInterrupt):
        peers.main(peers.arguments(["--json", str(path)]))
    assert len(json.loads(path.read_text())["runs"]) == 9
    machine.limit = 100
    with pytest.raises(SystemExit, match="incorrect: failed_runs is 21"):
        peers.main(peers.arguments(["--json", str(path), "--resume"]))
    assert machine.ran == [name for _, name in peers.FULL.order()]


def test_long_steps_run_alone(machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pages = []
    monkeypatch.setattr(peers, "BUILD", tmp_path)
    monkeypatch.setattr(peers_page, "write_long_steps", lambda runs, *_: pages.append(len(runs)))
    with pytest.raises(SystemExit, match="failed_runs is 12"):
        peers.main(peers.arguments(["--long-steps"]))
    assert pages == [12] and [path.name for path in tmp_path.glob("*.json")] == ["peers-long.json"]


def test_page_is_not_written_from_a_quick_run(machine: Machine, tmp_path: Path) -> None:
    peers.main(peers.arguments(["--quick", "--json", str(tmp_path / "peers.json")]))
    with pytest.raises(SystemExit, match="is from other steps"):
        peers.main(peers.arguments(["--page", "--json", str(tmp_path / "peers.json")]))


def test_runs_that_lack_a_measurement_are_rejected(machine: Machine, tmp_path: Path) -> None:
    path = tmp_path / "peers.json"
    peers.main(peers.arguments(["--quick", "--json", str(path)]))
    body = json.loads(path.read_text())
    del body["runs"][0]["steady_step_s"]
    path.write_text(json.dumps(body))
    with pytest.raises(SystemExit, match="lacks steady_step_s: run the benchmark again"):
        peers.main(peers.arguments(["--quick", "--resume", "--json", str(path)]))


def test_quick_run_says_which_peer_it_could_not_run(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(environment, "ready", lambda: False)
    peers.main(peers.arguments(["--quick", "--json", str(tmp_path / "peers.json")]))
    assert sorted(machine.ran) == ["keepstep", "plain"]
    assert "NOT RUN: torchft: its environment is not installed" in capsys.readouterr().out
    assert "not installed" in json.loads((tmp_path / "peers.json").read_text())["not_run"]["torchft"]


def test_peers_are_not_installed_under_a_python_without_torchft(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "ready", lambda: False)
    monkeypatch.setattr(environment, "prepare", lambda: pytest.fail("the environment was replaced"))
    monkeypatch.setattr(environment, "NEWEST_PYTHON", (3, sys.version_info.minor - 1))
    with pytest.raises(SystemExit, match=r"torchft has no build for Python .*make bench-peers"):
        peers.main(peers.arguments(["--install"]))


def test_peers_of_another_environment_are_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "STAMP", tmp_path / "installed.txt")
    environment.STAMP.write_text(environment._description())
    assert environment.ready()
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    assert not environment.ready()


def test_keepstep_runs_with_default_flags_and_one_spare(tmp_path: Path) -> None:
    commands = []

    class Recorded(Run):
        def _spawn(self, command, **environment):
            commands.append(command)

    for system in peers_page.OURS:
        with Recorded(system, 5, tmp_path, Path(sys.executable)):
            assert not system.environment
    assert [Path(command[-1]).name for command in commands] == ["train_keepstep.py", "train_plain.py"]
    for command in commands:
        assert command[3:-2] == ["run", "--nproc-per-node", "3", "--spares", "1", "--log-dir"]


@pytest.mark.parametrize(("plan", "timeout_s"), [(peers.FULL, 2), (peers.LONG, 4)])
def test_nvrx_runs_with_the_step_timeout_that_its_row_shows(
    plan: peers.Plan, timeout_s: int, tmp_path: Path
) -> None:
    commands = []

    class Recorded(Run):
        def _spawn(self, command, **environment):
            commands.append(command)

    [system] = [system for system in plan.systems if system.name == "nvrx"]
    with Recorded(system, 5, tmp_path, Path(sys.executable)):
        [command] = commands
    assert command[command.index("--ft-rank-section-timeouts") + 1] == f"step:{timeout_s}"
    assert system.hang_timeout == f"{timeout_s} s for a step"


def test_a_step_has_128_tokens() -> None:
    assert shape.BATCH * shape.CONTEXT == 128


def test_failed_run_reports_its_progress_and_last_fault() -> None:
    steps = [Step(1, number, 0, number, number + 0.9, "0x1p+0", 10) for number in range(27)]
    steps += [Step(2, number, 0, number + 10, number + 10.9, "0x1p+0", 10) for number in range(20, 25)]
    fault = Fault(step=26, rank=1, signal=signal.SIGSTOP)
    text = describe_progress(Outcome(steps=steps, fault_times_s=[27.5]), [fault], 120, now_s=90.0)
    assert text == "27 of 120 steps, no progress for 63 s, 62 s since fault 1 (SIGSTOP to rank 1)"
    assert describe_progress(Outcome(), [], 120, now_s=90.0) == "0 of 120 steps"


def test_system_that_exits_early_fails_immediately(tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text("raise SystemExit('this system is broken')")
    system = System(name="broken", title="broken", script=str(tmp_path / "broken.py"), how="alone")

    class Alone(Run):
        def _start_alone(self) -> None:
            self._spawn([self._python, self._script])

    with (
        Alone(system, 5, tmp_path, Path(sys.executable)) as run,
        pytest.raises(peers.JobFailed, match="exited early: 0 of 5 steps"),
    ):
        run.train([], stall_limit_s=30)
    assert "broken" in run.last_output()


def test_peers_are_pinned_and_faults_differ() -> None:
    assert environment.pins() and all("==" in pin for pin in environment.pins())
    assert len({fault.signal for fault in FAULTS}) == 3
