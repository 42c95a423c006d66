"""The dropout of cuDNN's RNNs: Keepstep leaves it alone in a healthy job, and every kind of recovery restores it."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest
import torch
from torch import nn

from keepstep.worker.tensors import rng, rnn_dropout
from tests.cuda.lane import Lane
from tests.cuda.stub import build, control
from tests.integration.jobs import OTHER_ARGUMENTS
from tests.support.checkpoints import assert_continues
from tests.support.mirrored_rank import Net, Rank
from tests.support.mirrors import mirror_nodes
from tests.transparent.harness import JobDescription, Kill, Stop, check
from tests.transparent.harness.drills import Drills
from tests.transparent.harness.life_cycle import MIGRATION, LifeCycle

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("baselines")]

SCRIPT = Path(__file__).parent / "scripts" / "recurrent.py"
MODEL_AWARE = (str(SCRIPT), "--model-aware", "--kind", "GRU", "--seed-in", "7")
MIRRORED = ("--redundancy", "mirror")


def passes(layer: nn.Module) -> list[list[float]]:
    """Return the results of two passes and of a draw from the GPU's generator."""
    samples = torch.ones(2, 3, 4, device="cuda")
    results = [layer(samples)[0], layer(samples)[0], torch.rand(2, device="cuda")]
    return [result.flatten().tolist() for result in results]


def new_layer(kind: type[nn.RNNBase] = nn.LSTM) -> nn.Module:
    rnn_dropout.watch()
    torch.manual_seed(0)
    return kind(4, 4, num_layers=2, dropout=0.5).cuda()


def setting_the_generator_seeds_the_dropout_anew() -> None:
    layer = new_layer()
    results = []
    for is_set in (False, False, True):
        torch.manual_seed(1)
        passes(layer)
        if is_set:
            torch.cuda.set_rng_state(torch.cuda.get_rng_state())
        results.append(passes(layer))
    assert results[0] == results[1]
    assert results[0][0] != results[2][0]


def restore_repeats_the_masks() -> None:
    for kind in (nn.LSTM, nn.GRU, nn.RNN):
        for is_seed_due in (False, True):
            layer = new_layer(kind)
            passes(layer)
            if is_seed_due:
                torch.manual_seed(2)
            states = [rng.capture(), rng.capture(stays_on_device=True)]
            expected = passes(layer)
            for state in states:
                rng.restore(state)
                assert passes(layer) == expected


def restore_works_before_the_first_pass() -> None:
    layer = new_layer()
    passes(layer)
    state, expected = rng.capture(), passes(layer)
    rnn_dropout._tracker.buffers.clear()
    torch.manual_seed(3)
    rng.restore(state)
    assert passes(layer) == expected


def restore_reaches_a_captured_graph() -> None:
    layer, samples = new_layer(), torch.ones(2, 3, 4, device="cuda")
    passes(layer)
    graph = torch.cuda.CUDAGraph()
    with torch.no_grad(), torch.cuda.graph(graph):
        output = layer(samples)[0]
    state, replays = rng.capture(), []
    for is_restored in (False, False, True):
        if is_restored:
            rng.restore(state)
        graph.replay()
        replays.append(output.tolist())
    assert replays[1] != replays[0] == replays[2]


def state_of_another_size_is_reported() -> None:
    passes(new_layer())
    rng.restore(rng.capture() | {rng.RNN_BUFFER: bytes(8)})
    assert rnn_dropout.is_seed_due(torch.cuda.current_device())
    assert "does not fit this GPU" in rnn_dropout.why_unrestorable()


def pass_before_the_watch_is_reported() -> None:
    model = nn.ModuleDict({"encoder": nn.GRU(4, 4, num_layers=2, dropout=0.5), "plain": nn.GRU(4, 4)}).cuda()
    passes(model.encoder)
    rnn_dropout.watch()
    assert "dropout in ModuleDict.encoder (GRU) cannot be restored" in rnn_dropout.why_unrestorable()


def late_compilation_is_reported() -> None:
    layer = new_layer()
    double = torch.compile(lambda values: 2 * values, backend="eager")
    double(torch.ones(2))
    passes(layer)
    assert rnn_dropout.why_unrestorable() is None
    double(torch.ones(2, 2))
    assert rnn_dropout.is_seed_due(torch.cuda.current_device())
    assert "seeds cuDNN's dropout in LSTM anew" in rnn_dropout.why_unrestorable()


class SeedingSGD(torch.optim.SGD):
    """Sets the GPU's generator only when Keepstep replays its update, as a compilation does."""

    def step(self) -> None:
        if not any(
            parameter.__dict__.get("is_live") is parameter for parameter in self.param_groups[0]["params"]
        ):
            torch.cuda.set_rng_state(torch.cuda.get_rng_state())
        super().step()


def mirror_check_leaves_the_dropout_alone() -> None:
    layer = new_layer()
    with mirror_nodes("a") as nodes:
        rank = Rank(nodes, lambda model: [SeedingSGD(model.parameters(), 0.1)], lambda: Net().cuda())
        for parameter in rank.model.parameters():
            parameter.is_live = parameter
        rank.check_rebuilds = False
        with rank.start():
            passes(layer)
            rank.train(3)
    assert not rnn_dropout.is_seed_due(torch.cuda.current_device())


@pytest.mark.parametrize(
    "function",
    [
        setting_the_generator_seeds_the_dropout_anew,
        restore_repeats_the_masks,
        restore_works_before_the_first_pass,
        restore_reaches_a_captured_graph,
        state_of_another_size_is_reported,
        pass_before_the_watch_is_reported,
        late_compilation_is_reported,
        mirror_check_leaves_the_dropout_alone,
    ],
)
def test_in_one_process(lane: Lane, function) -> None:
    lane.spawn(function)


def capture_without_the_dropout_does_no_gpu_work() -> None:
    rnn_dropout.watch()
    passes(nn.LSTM(4, 4, num_layers=2).cuda())
    with control.count() as counted:
        state = rng.capture()
        assert rnn_dropout.why_unrestorable() is None
    assert counted == control.Counters()
    assert state.keys().isdisjoint(rng.RNN_PARTS)


def test_capture_without_the_dropout_does_no_gpu_work(stub: Lane) -> None:
    stub.spawn(capture_without_the_dropout_does_no_gpu_work)


def keepstep_writes_to_the_generator() -> None:
    torch.cuda.init()
    folder = Path(os.environ["TEST_STORE"]).parent
    os.environ["CUDA_STUB_DIR"] = str(folder)  # so that no other test sees the violations
    for module, is_violation in (("script", False), ("keepstep.checks", True)):
        for code in (
            "with torch.random.fork_rng(devices=[0]): pass",
            "torch.manual_seed(1)",
            "torch.cuda.default_generators[0].set_offset(4)",
        ):
            exec(code, {"__name__": module, "torch": torch})
            assert bool(build.take_violations(folder)) == is_violation, code


def test_stub_reports_a_write_by_keepstep(stub: Lane) -> None:
    stub.spawn(keepstep_writes_to_the_generator)


@pytest.mark.parametrize("flags", [[], ["--noisy"]], ids=["sgd", "optimizer that draws"])
def test_healthy_job_with_mirrors_equals_torchrun(tmp_path: Path, flags: list[str]) -> None:
    outcome = check(tmp_path, JobDescription(SCRIPT, ["--steps", "8", *flags], spares=0, options=MIRRORED))
    assert "mirrors: 2 ranks" in outcome.console, outcome.describe()
    assert "protection off" not in outcome.console, outcome.describe()


def test_rank_is_rebuilt_from_its_mirror(tmp_path: Path) -> None:
    job = JobDescription(SCRIPT, ["--kind", "RNN", "--seed-in", "9"], ranks=1, options=MIRRORED)
    check(
        tmp_path, job, [Kill(6, ranks=(0,), at="before backward"), Kill(10, ranks=(0,), at="before backward")]
    )


def test_update_that_draws_is_skipped_by_a_replacement(tmp_path: Path) -> None:
    check(tmp_path, JobDescription(SCRIPT, ["--noisy"]), [Kill(6, at="before backward")])


class TestLifeCycle(LifeCycle):
    job = JobDescription(SCRIPT, ["--steps", "45", "--seed-in", "3", "15"], timeout_s=280)
    plan = (
        Drills(),
        Kill(12, ranks=(0,), at="before backward"),
        Kill(16, at="before backward"),
        Stop(20, number=signal.SIGTERM, launcher_only=True),
        MIGRATION,
    )


def test_job_names_a_layer_that_it_cannot_restore(tmp_path: Path) -> None:
    reason = "dropout in Tagger.encoder (LSTM) cannot be restored"
    outcome = check(tmp_path, JobDescription(SCRIPT, ["--unknown-internals"], spares=0, unverified=reason))
    assert reason in outcome.console, outcome.describe()


def test_model_aware_job_names_a_layer_that_it_cannot_restore(lane: Lane) -> None:
    job = lane.run(MODEL_AWARE, extra=["--unknown-internals", "--steps", "3"])
    assert job.status == 0, job.output
    assert "dropout in Tagger.encoder (GRU) cannot be restored" in job.output


def test_model_aware_replacement_and_survivor_repeat_a_step(lane: Lane) -> None:
    lane.assert_recovers(MODEL_AWARE, "rank=1,step=4,at=backward", "rank=0,step=8,at=backward")


def test_model_aware_rank_is_rebuilt_from_its_mirror(lane: Lane) -> None:
    lane.assert_recovers(MODEL_AWARE, "rank=0,step=5,at=backward", ranks=1, options=MIRRORED)


def test_model_aware_rank_migrates(lane: Lane) -> None:
    lane.assert_migrates((*MODEL_AWARE, "--steps", "20"), rank=1)


def test_model_aware_job_resumes(lane: Lane, tmp_path: Path) -> None:
    saving = ["--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every", "3steps"]
    runs = [
        lane.run(MODEL_AWARE, extra=["--steps", steps], options=saving, env=OTHER_ARGUMENTS)
        for steps in ("4", "12")
    ]
    assert [job.status for job in runs] == [0, 0], runs[-1].output
    assert_continues(lane.baseline(MODEL_AWARE, 2).reports, [job.reports for job in runs], [0, 3])


def test_new_rank_does_not_repeat_the_masks_of_a_saved_one(lane: Lane, tmp_path: Path) -> None:
    saving = ["--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every", "3steps"]
    for ranks, steps in ((1, "4"), (2, "5")):
        job = lane.run(
            (*MODEL_AWARE, "--show-state"),
            ranks=ranks,
            extra=["--steps", steps],
            options=saving,
            env=OTHER_ARGUMENTS,
        )
        assert job.status == 0, job.output
    assert len(set(re.findall(r"dropout state (\w+)", job.worker_log()))) == 2, job.worker_log()
