"""Every command prints text from files, scripts and other programs as typed, and JSON keeps it unchanged."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from typing import Any

import pytest

from keepstep.cli import replicas_view
from keepstep.cli.main import run
from keepstep.client import job as client
from keepstep.controller.health import HealthMonitor
from keepstep.core.actions import Persist
from keepstep.core.events import BackfillAdded, SignalSeen
from keepstep.core.policy.rules import Policy
from keepstep.escaping import has_controls
from keepstep.ledger.store import Ledger
from keepstep.tools.doctor import checks
from keepstep.tools.doctor.host import Check
from keepstep.tools.local_job import JobFailed
from tests.unit.core.harness import training

MARKUP = r"[/bold] ECC [gpu3] 0000:cd:00 \[x] 故障"
TYPED = f"{MARKUP} \x1b[2J\x1b]0;t\x07\x9b\u202e\nforged"
SHOWN = rf"{MARKUP} \x1b[2J\x1b]0;t\x07\x9b\u202e\nforged"


@pytest.fixture(autouse=True)
def wide_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "400")


@pytest.fixture
def run_dir(tmp_path: Path) -> str:
    """A run with one incident, whose reason includes `TYPED`."""
    job = training(world_size=2, spares=1)
    job.die(1)
    job.advance_time(1.0)
    with Ledger(tmp_path / "ledger.sqlite") as ledger:
        for action in job.past:
            if isinstance(action, Persist):
                body = json.dumps(action.body).replace("was killed", json.dumps(TYPED)[1:-1])
                ledger.append(action.kind, json.loads(body))
    return str(tmp_path)


def output_of(capsys: pytest.CaptureFixture[str], *arguments: str, code: int = 0) -> str:
    assert run(arguments) == code
    output = "".join(capsys.readouterr())
    assert not has_controls(output.replace("\n", "")) and "\nforged" not in output
    return output


def serve(monkeypatch: pytest.MonkeyPatch, answer: dict[str, Any]) -> None:
    monkeypatch.setattr(client, "controller_of", lambda job: None)
    monkeypatch.setattr(client, "get_json", lambda address, path: answer)


@pytest.mark.parametrize("command", ["status", "incidents", "incidents show 1"])
def test_incident_reason(command: str, run_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert SHOWN in output_of(capsys, *command.split(), "--run", run_dir)
    assert json.dumps(TYPED)[1:-1] in output_of(capsys, *command.split(), "--run", run_dir, "--json")


def test_html_report(run_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    output_of(capsys, "report", run_dir, "--html")
    page = Path(run_dir, "report.html").read_text(encoding="utf-8")
    assert SHOWN in page and not has_controls(page.replace("\n", ""))


def test_bundle_redacts_a_secret_before_escaping_it(
    run_dir: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SITE_SECRET", "\u202e\nforged")
    output_of(capsys, "incidents", "bundle", "1", "--run", run_dir, "--out", f"{run_dir}/out.tar.gz")
    with tarfile.open(f"{run_dir}/out.tar.gz") as archive:
        summary = archive.extractfile("incident-1/README.txt").read().decode()
    assert r"\x07\x9b***" in summary and "forged" not in summary


def test_backfill_command(
    run_dir: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    queued = {"fill": 1, "stage": "queued", "priority": 0, "runs": 0, "evicted": 0}
    serve(monkeypatch, {"fill": [{**queued, "command": ["echo", TYPED]}]})
    assert f"echo '{SHOWN}'" in output_of(capsys, "fill", "list", "--run", run_dir)

    monkeypatch.setenv("COLUMNS", "70")
    serve(monkeypatch, {"fill": [{**queued, "command": ["Z" * 200]}]})
    assert output_of(capsys, "fill", "list", "--run", run_dir).count("Z") == 200, "no word is cut off"


def test_backfill_command_in_the_log() -> None:
    job = training(world_size=2, spares=1)
    job.send(BackfillAdded(command=("echo", TYPED), directory=""))
    assert f"is queued: echo {SHOWN}" in job.log_text()


def test_health_reading(
    run_dir: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshot = {"nodes": [{"node": "a", "slots": 1}], "verdicts": [], "observe": False}
    monitor = HealthMonitor(Policy(), lambda: snapshot, lambda signal: None)
    monitor.record("a", [SignalSeen(node="a", source="report", kind="check", severity="warn", detail="x")])
    report = monitor.report()
    report["nodes"]["a"]["readings"][0]["detail"] = TYPED
    serve(monkeypatch, {"job": "j", **report})
    assert SHOWN in output_of(capsys, "health", "--run", run_dir)


def test_cause_of_a_simulated_failure(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    trace = tmp_path / "trace.csv"
    trace.write_text(f"time_h,kind,cause\n1,process,{MARKUP} \x1b[31m\n", encoding="utf-8")
    assert rf"{MARKUP} \x1b[31m" in output_of(capsys, "simulate", str(trace), "--gpus", "16")


def test_name_of_a_tensor(capsys: pytest.CaptureFixture[str]) -> None:
    alone = {"bytes": 4, "ranks": 2, "kept": "records", "part": "model", "name": TYPED}
    empty = {"line": "", "parts": [], "shards": [], "shard_count": 0, "alone_left_out": 0, "generation": 0}
    replicas_view.show({**empty, "complete": True, "alone": [alone]})
    assert SHOWN in capsys.readouterr().out


def test_finding_of_doctor(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    found = [Check("torch", "failed", TYPED, TYPED)]
    monkeypatch.setattr(checks, "run_checks", lambda *args, **options: (check for check in found))
    assert output_of(capsys, "doctor", code=1).splitlines() == [
        "failed  torch: " + SHOWN.removesuffix(r"\nforged"),
        "        | forged",
        f"        -> {SHOWN}",
    ]


def test_error_that_quotes_a_jobs_output(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*args: object) -> None:
        raise JobFailed("the job failed:\n\x1b[2Jkeepstep: done")

    monkeypatch.setattr(client, "find_run", fail)
    assert output_of(capsys, "report", code=1).splitlines() == [
        "keepstep: the job failed:",
        r"keepstep: | \x1b[2Jkeepstep: done",
    ]


def test_recorded_output_of_a_script(run_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    logs = Path(run_dir, "logs")
    logs.mkdir()
    (logs / "worker-0.stdout").write_text(f"\x1b[31m{MARKUP}\x1b]0;t\x07\x9b\u202e\n", encoding="utf-8")
    assert rf"] {MARKUP}\x1b]0;t\x07\x9b\u202e" + "\n" in output_of(capsys, "logs", run_dir)


@pytest.mark.parametrize("command", ["status", "simulate --gpus 16", "run", "policy check"])
def test_path_in_an_error_message(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    output = output_of(capsys, *command.split(), "no\x1b[2J\nforged", code=2)
    assert r"no\x1b[2J\nforged" in output and output.count("\n") == 1
