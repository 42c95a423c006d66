"""What a running controller reports about its pool of nodes."""

import asyncio
import json

import pytest

from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.core.failover.election import FIRST_VOTER
from keepstep.ledger.exclusions import ExclusionRecord
from tests.unit.controller.scripted import END, Job, ScriptedMachine, run_scenario
from tests.unit.core.cluster import cluster

QUEUED = {"id": "14", "state": "queued", "detail": "Resources"}


def test_spare_and_follower_on_a_silent_node_are_not_counted(tmp_path):
    machine = cluster(dict.fromkeys("abc", 1), world_size=2)
    machine.machine.state.spare_pool.links.good.add("c")

    async def counts():
        job = Job(tmp_path, machine.machine)
        job.controller.replicator.quorum.set_voters((FIRST_VOTER, "b", "c"), 0)
        try:
            hot = 'keepstep_spares{readiness="hot"} 1.0' in job.controller.metrics.text().decode()
            return job.controller.status()["deputies"], hot
        finally:
            await job.server.stop()
            job.ledger.close()

    assert asyncio.run(counts()) == (["b", "c"], True)
    machine.send(evt.HeartbeatMissed(node="c", silent_s=1.0))
    assert asyncio.run(counts()) == (["b"], False)


def test_new_follower_is_not_counted_while_its_predecessor_is_a_voter(tmp_path):
    machine = cluster(dict.fromkeys("abc", 1), world_size=2)

    async def followers(*voters):
        job = Job(tmp_path, machine.machine)
        job.controller.replicator.quorum.set_voters((FIRST_VOTER, *voters), 0)
        try:
            return job.controller.status()["deputies"]
        finally:
            await job.server.stop()
            job.ledger.close()

    assert asyncio.run(followers("lost", "b", "c")) == ["b"]
    assert asyncio.run(followers("b", "c")) == ["b", "c"]


def test_valid_node_requests_appear_in_the_status(tmp_path):
    async def scenario(job, running):
        for rows, code in (([QUEUED], 202), ([{**QUEUED, "id": 14}], 400), ({}, 400), ([[]], 400)):
            body = json.dumps({"node_requests": rows}).encode()
            assert (await job.request("POST", "/api/node-requests", body=body))[0] == code
        assert (await job.request("GET", "/api/status"))[1]["node_requests"] == [QUEUED]
        job.controller.request_stop()

    run_scenario(tmp_path, ScriptedMachine({evt.StopRequested: END}), scenario)


def test_exclusion_that_ends_the_job_reaches_the_record(tmp_path):
    async def scenario(job, running):
        job.controller.request_stop()

    machine = ScriptedMachine({evt.StopRequested: (act.ExcludeMachine(machine="n3", reason="xid 79"), *END)})
    run_scenario(tmp_path, machine, scenario, exclusions_dir=tmp_path / "record")
    assert list(ExclusionRecord(tmp_path / "record").read(pytest.fail)) == ["n3"]
