"""The commands that inspect and change Slurm jobs, and the handling of their answers."""

import os
from unittest.mock import Mock

import pytest

from keepstep.platforms.api import SchedulerError
from keepstep.platforms.slurm import jobs


@pytest.fixture
def slurm(monkeypatch):
    monkeypatch.setattr(jobs, "call_scheduler", Mock(return_value=""))
    return jobs.call_scheduler


@pytest.mark.parametrize(
    ("change", "command"),
    [
        (lambda: jobs.requeue("7"), "scontrol requeue 7"),
        (lambda: jobs.cancel("7"), "scancel --quiet 7"),
        (lambda: jobs.set_excluded_nodes("7", ["a", "b"]), "scontrol update JobId=7 ExcNodeList=a,b"),
        (lambda: jobs.cancel_named("gpt"), "scancel --quiet --user {uid} --name gpt"),
        (
            lambda: jobs.cancel_named("gpt", only_waiting=True),
            "scancel --quiet --user {uid} --name gpt --state PENDING",
        ),
    ],
)
def test_change_that_slurm_rejects_raises(slurm, change, command):
    slurm.side_effect = SchedulerError("denied")
    with pytest.raises(SchedulerError, match="denied"):
        change()
    assert " ".join(slurm.call_args.args[0]) == command.format(uid=os.getuid())
    assert slurm.call_args.kwargs["timeout_s"] == jobs.QUERY_TIMEOUT_S


def test_only_an_unknown_job_has_no_record(slurm):
    assert jobs.describe("7") is None
    slurm.side_effect = error = SchedulerError("squeue failed")
    with pytest.raises(SchedulerError, match="squeue failed"):
        jobs.describe("7")
    error.stderr = "Invalid job id specified"
    assert jobs.describe("7") is None


@pytest.mark.parametrize("answer", ["RUNNING|None|0", "RUNNING|None|many|n1|0|N/A"])
def test_malformed_record_is_an_error(slurm, answer):
    slurm.return_value = answer
    with pytest.raises(SchedulerError, match="instead of a job's record"):
        jobs.describe("7")


def test_listing_names_a_node_only_while_it_is_usable(slurm):
    slurm.return_value = "a warning\n1|COMPLETING|n1|None\n2|CONFIGURING|n2|None\n3|RUNNING|n3|None"
    assert [(job.id, job.node) for job in jobs.named("gpt")] == [("2", ""), ("3", "n3")]


def test_query_ignores_the_users_filters(slurm, monkeypatch):
    monkeypatch.setenv("SQUEUE_PARTITION", "debug")
    monkeypatch.setenv("SLURM_CONF", "site.conf")
    assert jobs.excluded_nodes("7") == []
    environment = slurm.call_args.kwargs["environ"]
    assert "SQUEUE_PARTITION" not in environment
    assert environment["SLURM_CONF"] == "site.conf"
