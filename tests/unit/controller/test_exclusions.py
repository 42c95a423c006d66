"""The record of excluded machines, and how a controller and `keepstep undrain` use it."""

import asyncio
import errno
import json
import time
from dataclasses import replace

import pytest

from keepstep.cli.main import run
from keepstep.client.views.status import summary_lines
from keepstep.controller.exclusions import ExclusionSync
from keepstep.core.actions import ExcludeMachine, LiftExclusion
from keepstep.ledger.exclusions import DEFAULT_DIRECTORY, LIFETIME_S, ExclusionRecord, new_exclusion


class SyncedJob:
    def __init__(self, directory, name="demo"):
        self.events = []
        self.warnings = []
        record = ExclusionRecord(directory)
        self.sync = ExclusionSync(
            record, name, self.events.append, lambda text, _: self.warnings.append(text)
        )

    def do(self, *actions):
        for action in actions:
            self.sync.execute(action)
        asyncio.run(self.sync.synchronize())

    @property
    def excluded(self):
        return [exclusion.node for exclusion in self.events[-1].current]


def test_later_job_knows_the_exclusions_before_any_agent_joins(tmp_path):
    SyncedJob(tmp_path / "record").do(ExcludeMachine(machine="n3", reason="xid 79"))
    [exclusion] = SyncedJob(tmp_path / "record", "later").events[0].current
    assert (exclusion.node, exclusion.reason, exclusion.job) == ("n3", "xid 79", "demo")


def test_only_other_jobs_hear_that_a_lifted_exclusion_has_ended(tmp_path):
    first, second = SyncedJob(tmp_path), SyncedJob(tmp_path)
    first.do(ExcludeMachine(machine="n3", reason="fan"))
    second.do(ExcludeMachine(machine="n4", reason="link"))
    second.do(LiftExclusion(machine="n3"))
    first.do()
    assert first.excluded == second.excluded == ["n4"]
    assert first.events[-1].ended == ("n3",)
    assert not any(event.ended for event in second.events)


def test_exclusion_expires(tmp_path, monkeypatch):
    job = SyncedJob(tmp_path)
    job.do(ExcludeMachine(machine="n3", reason="fan"))
    later_s = time.time() + LIFETIME_S + 1
    monkeypatch.setattr(time, "time", lambda: later_s)
    job.do()
    assert (job.excluded, job.events[-1].ended) == ([], ("n3",))


def test_exclusion_applies_while_the_record_is_unwritable_and_is_stored_later(tmp_path):
    (tmp_path / "file").touch()
    job = SyncedJob(tmp_path / "file" / "record")
    job.do(ExcludeMachine(machine="n3", reason="fan"))
    job.do()
    assert job.excluded == ["n3"]
    assert len(job.warnings) == 1 and "--exclusions-dir" in job.warnings[0]
    (tmp_path / "file").unlink()
    asyncio.run(job.sync.close())
    assert SyncedJob(tmp_path / "file" / "record").excluded == ["n3"]


def test_users_drain_stays_manual_when_the_policy_finds_a_fault_too(tmp_path):
    job = SyncedJob(tmp_path)
    job.do(
        ExcludeMachine(machine="n3", reason="fan", manual=True), ExcludeMachine(machine="n3", reason="xid")
    )
    assert job.sync.rows()[0]["manual"]


@pytest.mark.parametrize(
    "text",
    ["", "[]", '{"reason": 1}', '{"reason": "", "job": "", "since_s": 0, "until_s": 1e999}', " " * 70_000],
    ids=["empty", "array", "type", "infinite", "large"],
)
def test_damaged_file_gives_one_warning_and_leaves_the_others_in_effect(tmp_path, text):
    ExclusionRecord(tmp_path).write(new_exclusion("n3", "fan", "demo", manual=False))
    (tmp_path / "n4.json").write_text(text)
    job = SyncedJob(tmp_path)
    job.do()
    assert job.excluded == ["n3"]
    assert len(job.warnings) == 1 and "n4.json" in job.warnings[0]


def test_repair_does_not_bring_back_a_lifted_exclusion(tmp_path):
    record, exclusion = ExclusionRecord(tmp_path), new_exclusion("n3", "fan", "demo", manual=False)
    record.write(exclusion)
    record.remove("n3")
    record.replace(exclusion, replace(exclusion, repaired=True))
    assert not list(tmp_path.iterdir())


def test_status_shows_each_exclusion_and_request(tmp_path):
    job = SyncedJob(tmp_path)
    job.do(ExcludeMachine(machine="n3", reason="xid 79"))
    requests = [
        {"id": "", "state": "rejected", "detail": "sbatch failed: limit"},
        {"id": "14", "state": "queued", "detail": "Resources"},
    ]
    status = json.loads(json.dumps({"exclusions": job.sync.rows(), "node_requests": requests}))
    assert summary_lines(status) == [
        "cannot get a replacement node: sbatch failed: limit",
        "a replacement node is queued: Slurm job 14 (Resources)",
        "node n3 is excluded for another 2 days or until `keepstep undrain n3`: xid 79 (job demo)",
    ]


@pytest.mark.parametrize("shared", [False, True])
def test_undrain_works_without_a_job(tmp_path, monkeypatch, capsys, shared):
    monkeypatch.chdir(tmp_path)
    record = ExclusionRecord(tmp_path / "shared" if shared else DEFAULT_DIRECTORY)
    if shared:
        monkeypatch.setenv("KEEPSTEP_EXCLUSIONS_DIR", str(record.directory))
    record.write(new_exclusion("n3", "fan", "demo", manual=False))
    assert run(["undrain", "n3-job7"]) == 0
    assert "n3-job7 is back in service" in capsys.readouterr().out
    assert not record.read(pytest.fail)
    assert run(["undrain", "n3"]) != 0


def test_undrain_deletes_nothing_outside_the_record(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    DEFAULT_DIRECTORY.mkdir(parents=True)
    (tmp_path / "config.json").touch()
    assert run(["undrain", "../../config"]) != 0
    assert (tmp_path / "config.json").exists()


def test_first_exclusion_from_another_machine_is_seen_at_once(file_server):
    job = SyncedJob(file_server.mount("node", cache_s=60).path / "runs/excluded")
    SyncedJob(file_server.root / "runs/excluded").do(ExcludeMachine(machine="n3", reason="fan"))
    job.do()
    assert job.excluded == ["n3"]


def test_failed_read_lifts_no_exclusion(file_server):
    node = file_server.mount("node")
    job = SyncedJob(node.path)
    job.do(ExcludeMachine(machine="n3", reason="fan"))
    node.fail(["open"], errno.EIO)
    job.do(ExcludeMachine(machine="n4", reason="fan"))
    assert job.excluded == ["n3", "n4"]


def test_file_with_a_capital_suffix_and_fractional_times_applies_until_it_is_lifted(tmp_path):
    fields = {"reason": "fan", "job": "", "since_s": 5.0, "until_s": time.time() + 600}
    (tmp_path / "n3.JSON").write_text(json.dumps(fields))
    record = ExclusionRecord(tmp_path)
    old = record.read(pytest.fail)["n3"]
    record.replace(old, replace(old, seen_down=True))
    assert record.read(pytest.fail)["n3"].seen_down
    assert record.remove("n3")
    assert record.read(pytest.fail) == {}
