"""The default store and its clients answer as under torchrun, also after recoveries."""

from __future__ import annotations

import dataclasses
import signal
import socket

import psutil
import pytest

from tests.transparent.harness import (
    Call,
    JobDescription,
    Kill,
    Stop,
    assert_equivalent,
    check,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.commands import command
from tests.transparent.harness.drills import Drills
from tests.transparent.harness.life_cycle import LifeCycle

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]


def assert_listens_on_loopback(run_dir):
    hosts = set()
    for process in psutil.process_iter(["environ"]):
        variables = process.info["environ"] or {}
        if variables.get("KEEPSTEP_RUN_DIR") == str(run_dir) and "MASTER_PORT" in variables:
            listeners = [link.laddr for link in psutil.net_connections("tcp") if link.status == "LISTEN"]
            hosts |= {own.ip for own in listeners if own.port == int(variables["MASTER_PORT"])}
    assert hosts == {"127.0.0.1"}


def test_keys_survive_the_loss_of_rank_0(tmp_path):
    job = JobDescription("uses_store.py", ["14", "3,13"])
    check(tmp_path, job, [Kill(9, ranks=(0,), at="reduced")])


def test_another_program_reaches_the_store_after_a_recovery(tmp_path):
    job = JobDescription("uses_store.py", ["9", "8", "program"], preload=None)
    check(tmp_path, job, [Call(1, assert_listens_on_loopback), Kill(3, ranks=(0,), at="reduced")])


@pytest.mark.parametrize(("rank", "place"), [(1, "counted"), (0, "read")])
def test_requests_of_a_repeated_step_take_effect_once(tmp_path, rank, place):
    check(tmp_path, JobDescription("uses_store.py", ["9", "5,8"]), [Kill(4, ranks=(rank,), at=place)])


def test_survivor_does_not_overtake_the_requests_of_a_replacement(tmp_path):
    check(tmp_path, JobDescription("uses_store.py", ["8", "5", "late"]), [Kill(4, at="counted")])


def test_keys_survive_the_loss_of_the_first_node(tmp_path):
    job = JobDescription("uses_store.py", ["14", "3,13"], nodes=2)
    check(tmp_path, job, [Kill(9, ranks=(0,), at="reduced", node=True)])


def test_job_runs_although_master_port_is_taken(tmp_path):
    job = JobDescription("collectives.py", ["2"], ranks=3, spares=0)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        options = ["--master-port", str(taken.getsockname()[1])]
        outcome = run_protected(tmp_path / "protected", dataclasses.replace(job, options=options))
    assert_equivalent(run_baseline(tmp_path / "baseline", job), outcome)


@pytest.mark.parametrize(
    ("variant", "reason"),
    [
        ("early-read", "the answer to an early request"),
        ("own", "the store that was passed"),
        ("subclass", "cannot follow a subclass"),
        ("queue", "the items of a queue"),
        ("large", "exceed 8192 KiB"),
        ("fork", "what a forked process writes"),
    ],
)
def test_use_that_cannot_be_recovered_ends_protection(tmp_path, variant, reason):
    job = JobDescription("uses_store.py", ["4", "2", variant], spares=0, ignored=["rendezvous"])
    outcome = check(tmp_path, job)
    assert reason in outcome.console, outcome.describe()


class TestLifeCycle(LifeCycle):
    job = JobDescription("uses_store.py", ["60", "22,59"])
    plan = (
        Drills(2),
        Kill(14, ranks=(1,)),
        Kill(18, ranks=(0,)),
        Stop(30, number=signal.SIGTERM, launcher_only=True),
        dataclasses.replace(command("migrate", "--rank", "0"), pace_s=2.0),
    )
