"""What earlier releases offered still works. Only removals fail."""

from __future__ import annotations

import json
import subprocess
import sys
import tarfile
import time
from pathlib import Path

import pytest

from keepstep.controller import verify_ledger
from keepstep.ledger.exclusions import ExclusionRecord
from keepstep.ledger.store import Ledger, LedgerReader
from tests.compat import interface
from tests.compat.interface import cli
from tests.compat.record import NETWORKS_FILE
from tests.compat.released import RELEASES, WITH_INTERFACE, assert_nothing_removed
from tests.support.standalone_verifier import read_standalone

pytestmark = pytest.mark.usefixtures("in_a_copy")


def since(release: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("in_a_copy", RELEASES[RELEASES.index(release) :], indirect=True)


@pytest.mark.parametrize("in_a_copy", WITH_INTERFACE, indirect=True)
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


@since("v0_2_0")
def test_released_transparent_run_directories_open() -> None:
    assert_nothing_removed("transparent", interface.json_keys("transparent", interface.TRANSPARENT_COMMANDS))
    [incident] = json.loads(cli("incidents --run transparent-ddp/run --json"))
    assert (incident["resolution"], incident["steps_lost"]) == ("rebuilt", 0)
    for run in ("transparent-ddp/run", "transparent-fsdp/run"):
        assert json.loads(cli(f"status {run} --json"))["checkpoints"]["newest"]["step"] == 70
        cli(f"guarantee verify {run}/ledger.sqlite")
        cli(f"report {run} --html report.html")


@since("v0_2_0")
def test_released_topology_files_declare_the_same_network() -> None:
    if Path(NETWORKS_FILE).exists():
        assert sorted(interface.topologies()) == Path(NETWORKS_FILE).read_text().splitlines()
    else:
        assert_nothing_removed("topology", interface.topologies())


@since("v0_5_0")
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


@since("v0_6_0")
def test_released_ledger_with_a_tail_is_read_whole_and_continued() -> None:
    path = Path("unmerged/ledger.sqlite")
    texts = ["in the database", "in the tail", "with another", "in one transaction"]
    assert b"in the tail" not in path.read_bytes()
    assert [entry.value()["text"] for entry in LedgerReader(path).entries()] == texts
    assert len(read_standalone(path)[0]) == len(texts)
    with Ledger(path, take_over=True) as ledger:
        ledger.append("note", {"text": "continued"})
    chain = LedgerReader(path).verify()
    assert (chain.entries, chain.flaw) == (len(texts) + 1, None)


def test_released_failures_keep_their_classification() -> None:
    rows = json.loads(cli("guarantee report run/ledger.sqlite --json"))["incidents"]
    found = [(row["cause"], row["confidence"], row["outcome"], row["resolved"]) for row in rows]
    assert found == [("host", "low", "rebuilt from a replica", True)] * 2


def test_released_ledger_verifies() -> None:
    cli("guarantee verify run/ledger.sqlite")
    standalone = [sys.executable, "-I", "-S", verify_ledger.__file__, "run/ledger.sqlite"]
    assert subprocess.run(standalone, timeout=60).returncode == 0
