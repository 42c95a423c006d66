"""A script's services and ports do not notice spares and drills."""

from __future__ import annotations

import signal
import socket
from collections import Counter

import pytest

from keepstep.client.job import status_of
from keepstep.exit_codes import EXIT_RECOVERY_FAILED
from keepstep.ledger.rundir import RunDirectory
from keepstep.transparent.collectives.operations.log import SHARD_LIMIT_VARIABLE
from keepstep.transparent.sandbox.network.exchanges import MAX_ANSWER_BYTES
from tests.support.mock_service import mock_service
from tests.support.waiting import wait_until
from tests.transparent.harness import (
    JobDescription,
    Kill,
    assert_equivalent,
    check,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.commands import command
from tests.transparent.harness.drills import Drills, drill_results
from tests.transparent.harness.plan import CATCH_UP, Call, Stop

NO_DRILLS = ("--drill-interval", "0")


@pytest.fixture
def service():
    with mock_service() as running:
        restart_queues(running)
        yield running


def restart_queues(service):
    for path in ("/0/next.npy", "/1/next.npy", "/next.npy"):
        service.add_queue(path)


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def job_with(service, port, *options, unverified=None):
    arguments = [service.url, str(port), *options]
    return JobDescription("services.py", arguments, options=["--require-protection"], unverified=unverified)


def take_writes(service):
    writes = Counter(request for request in service.requests if not request.startswith("GET /files/"))
    service.requests.clear()
    return writes


def test_a_healthy_job_sends_only_the_writes_that_it_sends_under_torchrun(tmp_path, service, port):
    job = job_with(service, port, "work", "unrecorded")
    baseline = run_baseline(tmp_path / "baseline", job)
    expected = take_writes(service)
    restart_queues(service)
    status = {}
    plan = [Drills(), Call(0, lambda run_dir: status.update(status_of(RunDirectory(run_dir))))]
    outcome = run_protected(tmp_path / "protected", job, plan)

    assert_equivalent(baseline, outcome)
    assert take_writes(service) == expected
    assert (expected["GET /1/next.npy"], expected["GET /next.npy"]) == (16, 15)
    results = {note["rank"]: note["result"] for note in drill_results(outcome.run_dir)}
    assert results == {0: "uses_service", 1: "passed"}
    assert status["protection"]["on"]
    assert f"GET {service.address}/next.npy" in status["verification"]["reason"]


def test_replacements_get_the_answers_that_their_ranks_got(tmp_path, service, port):
    job = job_with(service, port, "register", "work", "long")
    baseline = run_baseline(tmp_path / "baseline", job)
    expected = take_writes(service)
    restart_queues(service)
    plan = [Drills(), Kill(at="taken"), Kill(at=CATCH_UP), Kill(ranks=(0,), at="posted")]
    outcome = run_protected(tmp_path / "protected", job, plan)

    assert_equivalent(baseline, outcome)
    assert take_writes(service) == expected


def test_a_recovery_fails_without_an_answer_that_was_too_large(tmp_path, service, port):
    service.add_queue("/large", padding_bytes=MAX_ANSWER_BYTES)
    job = JobDescription("services.py", [service.url, str(port), "work", "large"], options=NO_DRILLS)
    outcome = run_protected(tmp_path, job, [Kill(3, at="taken")])

    assert f"POST {service.address}/large got another answer" in outcome.console, outcome.describe()
    assert outcome.exit_code == EXIT_RECOVERY_FAILED, outcome.describe()


def test_a_resume_takes_nothing_from_a_queue(tmp_path, service, port):
    arguments = [service.url, str(port), "work"]
    job = JobDescription("services.py", arguments, options=NO_DRILLS, checkpoints=tmp_path / "saved")
    baseline = run_baseline(tmp_path / "baseline", job)
    restart_queues(service)
    outcome = None
    for name, plan in (
        ("first", [Stop(4, number=signal.SIGTERM)]),
        ("second", [Stop(9, number=signal.SIGTERM)]),
        ("third", []),
    ):
        outcome = run_protected(tmp_path / name, job, plan, after=outcome)

    assert outcome.exit_code == 0, outcome.describe()
    assert outcome.weights(1, "step")[-1] == baseline.weights(1, "step")[-1]


def test_a_resumed_rank_records_its_own_answers(tmp_path, service, port):
    service.routes["/register"] = lambda: (200, {}, b"only for this job")
    arguments = [service.url, str(port), "register", "work", "long"]
    job = JobDescription("services.py", arguments, options=NO_DRILLS, checkpoints=tmp_path / "saved")
    first = run_protected(tmp_path / "first", job, [Stop(5, number=signal.SIGTERM)])
    saved = [path.read_bytes() for path in job.checkpoints.rglob("*") if path.is_file()]
    assert saved and not any(b"only for this job" in data for data in saved), first.describe()
    take_writes(service)
    second = run_protected(tmp_path / "second", job, [Kill(30, at="taken")], after=first)

    assert second.exit_code == 0 and not second.pending, second.describe()
    writes = take_writes(service)
    assert writes["POST /register"] == job.ranks
    assert writes["GET /1/next.npy"] == writes["GET /0/next.npy"]


@pytest.mark.parametrize("how", ["register", "register-in-thread", "register-by-curl"])
def test_a_spare_contacts_a_service_only_once_it_has_a_rank(tmp_path, service, port, how):
    job = job_with(service, port, how, "unrecorded", unverified=service.address)
    baseline = run_baseline(tmp_path / "baseline", job)
    take_writes(service)
    before_kill = Counter()
    plan = [Drills(), Call(0, lambda run_dir: before_kill.update(take_writes(service))), Kill(ranks=(0,))]
    outcome = run_protected(tmp_path / "protected", job, plan)

    assert_equivalent(baseline, outcome)
    assert before_kill["POST /register"] == job.ranks
    # Only a program's request is not recorded.
    assert take_writes(service)["POST /register"] == (how == "register-by-curl")
    assert ("the next one waits earlier" in outcome.console) == (how == "register-by-curl")


def test_prestarted_processes_do_not_contact_a_service(tmp_path, service, port):
    def await_successors(run_dir):
        def are_waiting():
            logs = run_dir.glob("logs/successor-of-*.stderr")
            return sum("was prestarted" in log.read_text() for log in logs) == job.ranks

        wait_until(are_waiting, 100, "the prestarted processes")

    arguments = [service.url, str(port), "register", "sharded"]
    job = JobDescription(
        "services.py",
        arguments,
        spares=0,
        preload=None,
        options=["--redundancy", "mirror"],
        environment={SHARD_LIMIT_VARIABLE: "1"},
    )
    outcome = run_protected(tmp_path, job, [Call(12, await_successors)])

    assert outcome.exit_code == 0 and not outcome.pending, outcome.describe()
    assert take_writes(service) == {"POST /register": job.ranks}


def test_a_migrated_rank_listens_on_its_sources_port(tmp_path, service, port):
    def serves_metrics():
        with socket.socket() as client:
            client.settimeout(30)
            if client.connect_ex(("127.0.0.1", port)):
                return False
            client.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return client.recv(4) == b"HTTP"

    plan = [
        Drills(),
        command("migrate", "--rank", "1"),
        Call(55, lambda run_dir: wait_until(serves_metrics, 30, "the metrics server")),
    ]
    outcome = check(tmp_path, job_with(service, port, "long"), plan)

    assert [incident["resolution"] for incident in outcome.incidents] == ["moved"]
    assert status_of(RunDirectory(outcome.run_dir))["verification"]["verified"]
