"""TRL's real trainers and client, with a stand-in for vLLM.

The stand-in samples differently for each request. So the baseline runs last, with the seeds of the rollouts on which
the protected job has trained. It gets equal rollouts only from equal weights, and computes their rewards itself.
"""

from __future__ import annotations

import dataclasses
import json
import signal
import socket
from itertools import groupby

import pytest

from tests.support.job import free_port
from tests.support.rollout_server import rollout_server
from tests.support.waiting import wait_until
from tests.transparent.harness import (
    CATCH_UP,
    Call,
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    assert_equivalent,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.commands import command
from tests.transparent.harness.drills import WAIT_S, Drills, drill_results

# Without TRL, which looks for vLLM when it is imported.
LIBRARIES = ("transformers.trainer", "transformers.models.llama.modeling_llama", "datasets", "peft")
ASKED_AGAIN = "asked the vLLM server for rollouts"
NEW_ENGINE = "has a new vLLM engine"
CONNECT = "init_weight_transfer_engine"


def server_job(trainer, port, *flags, **settings):
    settings |= {
        "vllm_mode": "server",
        "vllm_server_base_url": f"http://127.0.0.1:{port}",
        "vllm_group_port": free_port(),
    }
    return JobDescription(
        "trl_rollouts.py",
        [trainer, json.dumps(settings), *flags],
        preload=LIBRARIES,
        options=("--require-protection",),
        unverified=ASKED_AGAIN,
    )


def trained_seeds(outcome, rank=0):
    assert outcome.exit_code == 0, outcome.describe()
    return json.loads((outcome.outputs / f"seeds{rank}.json").read_text())


def without_repeats(versions):
    return [version for version, _ in groupby(versions)]


RANK_0_PLACES = ("sending weights", "weights sent", "generating", "sizes broadcast", "scoring")


@pytest.mark.parametrize(
    ("places", "steps"), [(RANK_0_PLACES[:2], 22), (RANK_0_PLACES, 28)], ids=["sending", "all"]
)
def test_grpo_loses_no_step_wherever_rank_0_dies(tmp_path, places, steps):
    port = free_port()
    job = server_job("GRPO", port, max_steps=steps)
    plan = [Drills(), Kill(at="scoring"), *(Kill(ranks=(0,), at=place) for place in places)]
    with rollout_server(port=port) as server:
        outcome = run_protected(tmp_path / "protected", job, plan)
    with rollout_server(trained_seeds(outcome), port) as expected:
        assert_equivalent(run_baseline(tmp_path / "baseline", job), outcome)

    assert {note["result"] for note in drill_results(outcome.run_dir)} == {"passed"}
    assert [incident["bit_exact"] for incident in outcome.incidents] == [True] + [False] * len(places)
    assert all(ASKED_AGAIN in incident["unverified"] for incident in outcome.incidents[1:])
    assert "rank 0 gets its rollouts from a vLLM server" in outcome.console

    # Until the first new rank 0 greets it, the server has seen nothing of the drills, the spares and rank 1's warm-up.
    undisturbed = server.requests.index("health", 1)
    assert server.requests[:undisturbed] == expected.requests[:undisturbed]
    assert server.requests.count("health") == server.requests.count(CONNECT) == 1 + len(places)
    assert without_repeats(server.versions) == expected.versions
    assert server.rejected == ["update_weights", "start_weight_update"]


def test_rloo_reconnects_after_a_lost_migration_target_and_a_resume(tmp_path):
    port = free_port()
    job = server_job("RLOO", port, "--doomed", max_steps=36, gradient_accumulation_steps=2)
    job = dataclasses.replace(job, checkpoints=tmp_path / "checkpoints")
    migration = dataclasses.replace(command("migrate", "--rank", "0"), pace_s=4.0)
    with rollout_server(port=port) as server:
        plan = [Drills(), migration, Stop(0, number=signal.SIGTERM, launcher_only=True)]
        first = run_protected(tmp_path / "first", job, plan)
    assert not first.pending, first.describe()
    with rollout_server(port=port) as new_server:
        resumed = run_protected(tmp_path / "resumed", job, after=first)
    with rollout_server(trained_seeds(resumed), port) as expected:
        assert_continues(run_baseline(tmp_path / "baseline", job), first, resumed)

    workers = without_repeats(generation["ranks"][0] for generation in first.ledger("generation"))
    assert workers == [0, 2, 0, 3], "the source must get its rank back when the first target dies"
    assert server.requests.count(CONNECT) == len(workers)
    assert set(server.versions + new_server.versions) == set(expected.versions)
    assert not server.rejected + new_server.rejected


def test_server_that_gets_only_adapters_trains_unprotected(tmp_path):
    port = free_port()
    job = dataclasses.replace(server_job("GRPO", port, "--lora", max_steps=4), options=())
    with rollout_server(port=port) as server:
        outcome = run_protected(tmp_path / "protected", job)
    with rollout_server(trained_seeds(outcome), port) as expected:
        run_baseline(tmp_path / "baseline", job)
    assert server.requests == expected.requests
    assert server.versions == expected.versions
    assert "protection off" in outcome.console
    assert "or as a LoRA adapter" in outcome.console


def logged(run_dir, text):
    return sum(path.read_text().count(text) for path in run_dir.glob("logs/*.stdout"))


@pytest.fixture
def colocated_job():
    with socket.create_server(("127.0.0.1", 0)) as usage_server:
        yield lambda trainer, *flags, **settings: JobDescription(
            "trl_rollouts.py",
            [trainer, json.dumps(settings), *flags],
            preload=LIBRARIES,
            options=("--require-protection",),
            environment={"USAGE_PORT": str(usage_server.getsockname()[1])},
            unverified=NEW_ENGINE,
            timeout_s=600,
        )


def baseline_with_rollouts_of(outcome, tmp_path):
    job = outcome.job
    seeds = json.dumps([trained_seeds(outcome, rank) for rank in range(job.ranks)])
    job = dataclasses.replace(job, environment={**job.environment, "ENGINE_SEEDS": seeds})
    return run_baseline(tmp_path / "baseline", job)


def assert_labelled_unverified(outcome):
    assert outcome.incidents
    for incident in outcome.incidents:
        assert NEW_ENGINE in incident["unverified"]
        assert not incident["bit_exact"]


def check_colocated(tmp_path, job, plan):
    outcome = run_protected(tmp_path / "protected", job, plan)
    assert_equivalent(baseline_with_rollouts_of(outcome, tmp_path), outcome)
    assert_labelled_unverified(outcome)
    return outcome


def workers_of(outcome, rank):
    return without_repeats(generation["ranks"][rank] for generation in outcome.ledger("generation"))


def test_colocated_grpo_trains_on_the_rewards_of_its_own_completions(tmp_path, colocated_job):
    plan = [Drills(), Kill(at="sampling"), Kill(at="rewards gathered")]
    outcome = check_colocated(tmp_path, colocated_job("GRPO", max_steps=26), plan)
    assert {note["result"] for note in drill_results(outcome.run_dir)} == {"passed"}
    assert len(workers_of(outcome, 0)) == 2, "a survivor restarts only once it has used the lost rollouts"
    assert "sample from vLLM engines of their own" in outcome.console


def test_colocated_rloo_recovers_with_lora_evaluations_and_reused_rollouts(tmp_path, colocated_job):
    job = colocated_job(
        "RLOO", "--lora", max_steps=30, steps_per_generation=2, eval_strategy="steps", eval_steps=3
    )
    plan = [
        Drills(),
        Kill(ranks=(0,), at="evaluated"),
        Kill(),
        Kill(at="rewards gathered"),
        Kill(at=CATCH_UP),
    ]
    check_colocated(tmp_path, job, plan)


def test_colocated_ranks_with_unequal_turns_survive_a_life_cycle(tmp_path, colocated_job):
    job = colocated_job("GRPO", "--turns", max_steps=40, gradient_accumulation_steps=2)
    job = dataclasses.replace(job, checkpoints=tmp_path / "checkpoints")
    migration = dataclasses.replace(command("migrate", "--rank", "0"), pace_s=4.0)
    plan = [Drills(), migration, Stop(0, number=signal.SIGTERM, launcher_only=True)]
    first = run_protected(tmp_path / "first", job, plan)
    resumed = run_protected(tmp_path / "resumed", job, [Kill(38, at="rewards gathered")], after=first)
    assert_continues(baseline_with_rollouts_of(resumed, tmp_path), first, resumed)
    assert_labelled_unverified(first)
    assert_labelled_unverified(resumed)
    assert len(workers_of(first, 1)) == 1, "a migration restarts no other rank"


def test_colocated_job_survives_the_early_loss_of_a_node(tmp_path, colocated_job):
    job = dataclasses.replace(colocated_job("GRPO", max_steps=6), ranks=3, nodes=3)
    check_colocated(tmp_path, job, [Kill(2, ranks=(0,), at="rewards gathered", node=True)])


def test_sleeping_engine_trains_unprotected(tmp_path, colocated_job):
    job = dataclasses.replace(colocated_job("GRPO", max_steps=4, vllm_enable_sleep_mode=True), options=())
    outcome = run_protected(tmp_path / "protected", job)
    assert_equivalent(baseline_with_rollouts_of(outcome, tmp_path), outcome)
    assert "protection off" in outcome.console
    assert "Set vllm_enable_sleep_mode=False" in outcome.console
    assert logged(outcome.run_dir, "an engine is built") == job.ranks


def test_idle_spare_builds_no_engine(tmp_path):
    def await_spare(run_dir):
        wait_until(lambda: logged(run_dir, "before the engine") == 3, WAIT_S, "the spare to start")

    outcome = run_protected(
        tmp_path, JobDescription("early_engine.py"), [Call(0, await_spare, pace_s=WAIT_S)]
    )
    assert outcome.exit_code == 0, outcome.describe()
    assert logged(outcome.run_dir, "an engine is built") == 2
    assert "runs a vLLM engine in the training process" in outcome.console
