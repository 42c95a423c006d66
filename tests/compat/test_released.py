"""What earlier releases offered still works. Only removals fail."""

from __future__ import annotations

import json
import secrets
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

from keepstep.controller import verify_ledger
from keepstep.ledger.exclusions import ExclusionRecord
from tests.compat import interface
from tests.compat.interface import cli
from tests.compat.record import releases
from tests.support.step_reports import read_reports
from tests.support.waiting import wait_until

RELEASES = [folder.name for folder in releases()]
since_0_2_0 = pytest.mark.parametrize("_in_a_copy", RELEASES[1:], indirect=True)


@pytest.fixture(autouse=True, params=RELEASES)
def _in_a_copy(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(interface.unpack(request.param, tmp_path / "job"))


def assert_nothing_removed(section: str, current: Iterable[str]) -> None:
    released = {line for line in Path("interface.txt").read_text().splitlines() if line.startswith(section)}
    assert released
    removed = sorted(released - set(current))
    assert not removed, "\n".join(removed)


def test_commands_flags_routes_and_python_names_remain() -> None:
    assert_nothing_removed("static", interface.static())


def test_released_policy_and_traces_load() -> None:
    cli("policy check policy.toml")
    assert_nothing_removed("files", interface.json_keys("files", interface.FILE_COMMANDS))


def test_released_run_directory_opens() -> None:
    assert_nothing_removed("finished", interface.json_keys("finished", interface.FINISHED_COMMANDS))
    incidents = json.loads(cli("incidents --run run --json"))
    assert [(one["resolution"], one["steps_lost"], one["bit_exact"]) for one in incidents] == [
        ("rebuilt", 0, True)
    ] * 2
    assert "example  finished" in cli("status run")
    assert "SIGKILL" in cli("incidents show 2 --run run")
    assert "promoted to rank 1 of 2" in cli("logs run")
    cli("report run --html report.html")
    assert "SIGKILL" in Path("report.html").read_text(encoding="utf-8")
    cli("incidents bundle 1 --run run --out bundle.tar.gz")
    with tarfile.open("bundle.tar.gz") as bundle:
        assert any(name.endswith("collectives.json") for name in bundle.getnames())


@since_0_2_0
def test_released_transparent_run_directories_open() -> None:
    assert_nothing_removed("transparent", interface.json_keys("transparent", interface.TRANSPARENT_COMMANDS))
    [incident] = json.loads(cli("incidents --run transparent-ddp/run --json"))
    assert (incident["resolution"], incident["steps_lost"]) == ("rebuilt", 0)
    for run in ("transparent-ddp/run", "transparent-fsdp/run"):
        assert json.loads(cli(f"status {run} --json"))["checkpoints"]["newest"]["step"] == 70
        cli(f"guarantee verify {run}/ledger.sqlite")
        cli(f"report {run} --html report.html")


@since_0_2_0
def test_released_topology_files_declare_the_same_network() -> None:
    assert_nothing_removed("topology", interface.topologies())


@pytest.mark.parametrize("_in_a_copy", RELEASES[RELEASES.index("v0_5_0") :], indirect=True)
def test_released_exclusions_apply_until_they_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    record = ExclusionRecord(Path("excluded-nodes"))
    stored = json.loads(Path("excluded-nodes/drained.json").read_text())
    monkeypatch.setattr(time, "time", lambda: stored["since_s"])
    found = record.read(warn=pytest.fail)
    assert {node: (entry.reason, entry.manual, entry.seen_down) for node, entry in found.items()} == {
        "faulty": ("Xid 79", False, True),
        "drained": ("maintenance", True, False),
    }
    monkeypatch.setattr(time, "time", lambda: stored["until_s"])
    assert record.read(warn=pytest.fail) == {}


def test_released_failures_keep_their_classification() -> None:
    rows = json.loads(cli("guarantee report run/ledger.sqlite --json"))["incidents"]
    found = [(row["cause"], row["confidence"], row["outcome"], row["resolved"]) for row in rows]
    assert found == [("host", "low", "rebuilt from a replica", True)] * 2


def test_released_ledger_verifies() -> None:
    cli("guarantee verify run/ledger.sqlite")
    standalone = [sys.executable, "-I", "-S", verify_ledger.__file__, "run/ledger.sqlite"]
    assert subprocess.run(standalone, timeout=60).returncode == 0


@pytest.mark.integration
def test_controller_resumes_a_released_run_directory() -> None:
    Path("token").touch(0o600)
    Path("token").write_text(secrets.token_urlsafe(32))
    saved = Path("interrupted/job.json")
    saved.write_text(
        json.dumps({**json.loads(saved.read_text()), "port": 0})
    )  # the recorded port may be in use
    line = "-m keepstep controller --bind 127.0.0.1:0 --run interrupted --token-file token train.py"
    with subprocess.Popen([sys.executable, *line.split()]) as controller:
        try:
            wait_until(
                Path("interrupted/controller.json").exists,
                interface.TIMEOUT_S,
                ended=lambda: controller.poll() is not None,
            )
            assert json.loads(cli("status interrupted --json"))["job"] == "example"
        finally:
            controller.kill()


@pytest.mark.integration
@pytest.mark.usefixtures("prefork")
def test_released_script_and_settings_run_with_the_same_outputs() -> None:
    released = read_reports(Path("run").rename("released"))
    # Several releases' jobs may run at once, and jobs on one machine need different names.
    assert_nothing_removed("live", interface.live(f"example-{secrets.token_hex(4)}"))
    # Injected faults do not count, and the report has keys for the causes and outcomes of those that do.
    interface.cli("guarantee correct run 1 --not-resolved --by test --because counted")
    assert_nothing_removed("finished", interface.json_keys("finished", interface.FINISHED_COMMANDS))
    current = read_reports(Path("run"))
    for rank in (0, 1):
        for step in range(14):  # approximate, because kernels differ between processors
            assert current.counted(rank)[step].values == pytest.approx(
                released.counted(rank)[step].values, rel=1e-4
            )
