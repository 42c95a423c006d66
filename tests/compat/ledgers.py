"""A few ledgers that together hold every kind of entry, and what Keepstep reports for each.

Run as a script, it records them in the folder `ledgers`: see README.md. It runs the release's own tests. Those of the
state machine yield most kinds, and real jobs add the notes that other code writes.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

import keepstep
from keepstep.controller.preemption import PreemptionRunner
from keepstep.core.actions import Action, Persist
from keepstep.core.checkpoints.types import CheckpointSpec
from keepstep.core.events import Event, StopRequested, Ticked
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.ledger.signing import HeadRecorder
from keepstep.ledger.store import Ledger, LedgerEntry, LedgerReader, canonical
from tests.compat.interface import cli

LEDGER_FILE = "ledger.sqlite"
REPORTS_FILE = "reports.json"
NOTES_FILE = "notes.txt"
_CHECKOUT = Path(keepstep.__file__).parents[1]
_MACHINE_TESTS = (
    *("tests/unit/core", "tests/scenarios", "-m", "not slow and not extended"),
    "--ignore=tests/unit/core/test_stateful.py",  # its events are random
    *(f"--ignore=tests/unit/core/{name}" for name in ("failover", "network", "worker")),  # other machines
)
_JOB_TESTS = {
    "stalled": "tests/integration/launch/test_run_jobs.py::test_stop_of_a_stalled_job_is_a_failure",
    "failover": "tests/integration/cluster/test_failover.py::test_job_matches_baseline_after_permanent_loss_of_node_0",
}
# The fields whose values decide how the rest of an entry is read.
_VARIANT_FIELDS = ("event", "check", "stage", "by", "cause", "resolution")
_START_NS = 1_798_761_600 * 10**9  # 2027-01-01, which stands for 0 on the tests' clocks


def kind_of(kind: str, body: Mapping[str, Any]) -> str:
    """Return what a note is about, or the kind of any other entry."""
    return str(body.get("about", kind))


def reports(folder: Path) -> dict[str, Any]:
    """Return the incidents and the guarantee of a folder's ledger, and the status of a controller that replays it."""
    guarantee = json.loads(cli(f"guarantee report {folder} --json"))
    return {
        "incidents": json.loads(cli(f"incidents --run {folder} --json")),
        # The others depend on today's date.
        "guarantee": {key: value for key, value in guarantee.items() if key not in ("to", "years")},
        "replayed": _replayed(LedgerReader(folder / LEDGER_FILE).entries()),
    }


def _replayed(stored: list[LedgerEntry]) -> dict[str, Any]:
    entries = [Persist(kind=entry.kind, body=entry.value()) for entry in stored]
    job = entries[0].body
    checkpoints = CheckpointSpec(directory=job["checkpoint_dir"]) if "checkpoint_dir" in job else None
    config = JobConfig(
        job=job["job"], world_size=job["world_size"], spares=job["spares"], checkpoints=checkpoints
    )
    machine = JobMachine.resume(config, entries)
    return json.loads(canonical({"status": machine.snapshot(), "replicas": machine.replicas()}))


@dataclass(slots=True)
class _CapturedLedger:
    """The transactions of one state machine, each with its time. `forms` has their kinds, keys and variants."""

    test: str
    transactions: list[tuple[float, list[tuple[str, Any]]]] = field(default_factory=list)
    forms: set[str] = field(default_factory=set)

    def add(self, entries: list[Persist], now_s: float) -> None:
        # The machine may change a body later, so it is copied.
        items = [(entry.kind, json.loads(canonical(entry.body))) for entry in entries]
        self.transactions.append((now_s, items))
        self.forms.update(form for kind, body in items for form in _forms(kind, body))

    def is_whole(self) -> bool:
        """Return False for a machine that has resumed from entries which the test had."""
        return bool(self.transactions) and self.transactions[0][1][0][0] == "job"

    def write(self, folder: Path) -> None:
        folder.mkdir()
        with Ledger(folder / LEDGER_FILE) as ledger:
            for now_s, items in self.transactions:
                ledger.append_all(items, _START_NS + round(now_s * 1e9))


def _forms(kind: str, body: Mapping[str, Any]) -> Iterator[str]:
    name = kind_of(kind, body)
    yield from (f"{name}.{key}" for key, value in body.items() if value is not None)
    yield from (f"{name}.{key}={body[key]}" for key in _VARIANT_FIELDS if key in body)


def _capture_machines() -> list[_CapturedLedger]:
    """Run the tests of the state machine, and return what each machine has persisted."""
    captured: dict[JobMachine, _CapturedLedger] = {}
    real_step = JobMachine.step

    def step(machine: JobMachine, event: Event, now_s: float) -> list[Action]:
        actions = real_step(machine, event, now_s)
        if entries := [action for action in actions if isinstance(action, Persist)]:
            if machine not in captured:
                captured[machine] = _CapturedLedger(os.environ["PYTEST_CURRENT_TEST"].rpartition(" ")[0])
            captured[machine].add(entries, now_s)
        return actions

    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(JobMachine, "step", step)
        _run_tests(*_MACHINE_TESTS)
        for machine, ledger in captured.items():
            if ledger.is_whole() and machine.machines_to_return():
                _end_and_return_machines(machine, ledger)
    return [ledger for ledger in captured.values() if ledger.is_whole()]


def _end_and_return_machines(machine: JobMachine, ledger: _CapturedLedger) -> None:
    """Stop a job that holds preempted machines, as no test does, and return them to a scheduler that agrees."""
    now_s = ledger.transactions[-1][0]
    machine.step(StopRequested(signal="SIGTERM", hard=True), now_s)
    machine.step(Ticked(), now_s + machine.config.exit_wait_s + 1)

    async def persist(entries: list[Persist]) -> None:
        ledger.add(entries, ledger.transactions[-1][0])

    runner = PreemptionRunner(Mock(execute=AsyncMock(return_value=Mock(detail=""))), put=Mock())
    asyncio.run(runner.return_machines(machine.machines_to_return(), Mock(), persist))


def _covering(ledgers: list[_CapturedLedger]) -> Iterator[_CapturedLedger]:
    """Yield the ledger that adds the most forms, and the shortest of those, until none adds any."""
    missing = {form for ledger in ledgers for form in ledger.forms}
    while missing:
        best = max(ledgers, key=lambda ledger: (len(ledger.forms & missing), -len(ledger.transactions)))
        missing -= best.forms
        yield best


def _run_tests(*arguments: str) -> None:
    with pytest.MonkeyPatch.context() as patches:
        patches.chdir(_CHECKOUT)
        if pytest.main(["-q", *arguments]):
            raise SystemExit("the release's tests have failed")


def _record_job(test: str, folder: Path, scratch: Path) -> None:
    """Run a test of a real job, and keep the longest ledger, which is that of its last controller."""
    _run_tests(test, f"--basetemp={scratch}")
    found = [path for path in scratch.rglob(LEDGER_FILE) if "references" not in path.parts]
    folder.mkdir()
    shutil.copy(max(found, key=lambda path: len(LedgerReader(path).entries())), folder)


def _documented_notes() -> list[str]:
    """Return the `about` values in the first column of the release's table of notes."""
    table = (_CHECKOUT / "keepstep/ledger/README.md").read_text().partition("| `about` |")[2]
    return sorted(re.findall(r"\w+", " ".join(re.findall(r"(?m)^\| (`.*?`) \|", table))))


def _record(target: Path) -> None:
    target.mkdir()
    (target / NOTES_FILE).write_text("".join(f"{about}\n" for about in _documented_notes()))
    sources = {}
    for number, captured in enumerate(_covering(_capture_machines())):
        folder = target / f"machine-{number:02}"
        captured.write(folder)
        sources[folder] = captured.test
    for name, test in _JOB_TESTS.items():
        _record_job(test, target / name, Path(name).absolute())
        sources[target / name] = test
    with Ledger(target / "failover" / LEDGER_FILE) as ledger:  # a job does this once an hour
        ledger.append("note", HeadRecorder(ledger, None, Mock(), Mock()).body())
    cli(
        f"guarantee correct {target / 'failover'} 1 --cause network --not-resolved --by example --because cable"
    )
    for folder, test in sources.items():
        (folder / "source.txt").write_text(f"{test}\n")
        (folder / REPORTS_FILE).write_text(json.dumps(reports(folder), indent=1) + "\n")


if __name__ == "__main__":
    _record(Path("ledgers"))
