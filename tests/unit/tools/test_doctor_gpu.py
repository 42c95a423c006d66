"""`keepstep doctor --gpu` without a GPU, and its results for failures that the CUDA stub cannot produce."""

from __future__ import annotations

from dataclasses import asdict, replace
from pathlib import Path

import pytest

from keepstep.cli.main import run
from keepstep.client.step_reports import RunReports, StepReport
from keepstep.tools.doctor.gpu import gpu_results
from keepstep.worker.process.counters import WorkerCounters
from tests.integration.jobs import keepstep
from tests.support.doctor_archive import archived_files

INCIDENT = {
    "resolution": "rebuilt",
    "reason": "rank 1 died",
    "steps_lost": 0,
    "total_s": 3.0,
    "transfer_bytes": 1000,
    "phases_s": {"transfer": 2.0},
}
KILL = gpu_results.RecoveryTrial(
    name="kill", rank=1, replaced=frozenset({1}), incidents=[INCIDENT], steps=range(3, 6)
)
RESULT = gpu_results.RunResult(
    step_s=1.0, peak_bytes=100, driver_bytes=500, weights=[1.0, 2.0], shards=2, has_one_queue=True
)
FSDP = gpu_results.KillTrial(
    name="fsdp-one-queue",
    rank=1,
    incidents=[INCIDENT | {"restarted_in_place": [0], "rebuilt_from_mirrors": {"1": "node"}}],
    before=RESULT,
    after=RESULT,
    plain_before=RESULT,
    plain_after=RESULT,
)


def reports(changed: str = "", since: int = 0) -> RunReports:
    """Return six steps of three ranks. The value `changed` differs on the last rank from step `since`."""

    def line(rank: int, step: int) -> StepReport:
        values = {
            name: float((name, rank) == (changed, 2) and step >= since)
            for name in ("loss", "weights", "probe", "fell_back")
        }
        return StepReport(rank=rank, step=step, generation=0, worker=rank, time_s=0.0, values=values)

    return RunReports(lines={rank: [line(rank, step) for step in range(6)] for rank in range(3)})


@pytest.mark.slow
def test_no_gpu_gives_one_message(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    message, fix, archive = keepstep("doctor", "--gpu", "--log-dir", str(tmp_path), code=1).splitlines()
    assert "found 0 visible NVIDIA GPUs" in message and "CUDA_VISIBLE_DEVICES" in fix
    assert archive.endswith(".tar.gz") and '"torch"' in archived_files(tmp_path)["node-0/versions.json"]


@pytest.mark.slow
@pytest.mark.parametrize("flags", ["--gpu --ranks 4", "--state-mb 5"])
def test_conflicting_flags_are_rejected(flags: str) -> None:
    assert "--gpu" in keepstep("doctor", *flags.split(), code=2)


def test_replaced_survivor_fails_the_abort_check() -> None:
    trial = replace(KILL, replaced=frozenset({0, 1}))
    assert gpu_results.abort([KILL]).outcome == gpu_results.recovery(KILL).outcome == "ok"
    assert gpu_results.abort([trial]).outcome == gpu_results.recovery(trial).outcome == "failed"


def test_lost_steps_and_crashed_migrations_fail() -> None:
    assert gpu_results.recovery(replace(KILL, incidents=[INCIDENT | {"steps_lost": 3}])).outcome == "failed"
    assert gpu_results.recovery(replace(KILL, name="migration")).outcome == "failed"


@pytest.mark.parametrize(("step", "when"), [(1, "without a fault"), (5, "after the kill")])
def test_changed_summation_order_is_attributed(step: int, when: str) -> None:
    check = gpu_results.summation_order(reports("probe", step), [KILL])
    assert check.outcome == "failed" and f"{when} (step {step})" in check.found


@pytest.mark.parametrize("value", ["loss", "weights"])
def test_difference_from_the_baseline_is_located(value: str) -> None:
    check = gpu_results.exactness(reports(), reports(value, 5), 6)
    assert check.outcome == "failed" and f"{value} at step 5" in check.found


def test_tcp_fallback_and_high_overhead_warn() -> None:
    check = gpu_results.transfer_rate([KILL], reports("fell_back", 4))
    assert (check.outcome, check.figures) == ("warning", {"transfer_bytes_per_s": 500})
    assert gpu_results.transfer_rate([KILL], reports()).outcome == "ok"
    checks = [gpu_results.overhead(replace(RESULT, step_s=step_s), RESULT) for step_s in (1.02, 1.5)]
    assert [check.outcome for check in checks] == ["ok", "warning"]


def test_overhead_is_measured_without_the_drills() -> None:
    def row(**counted: float) -> dict:
        counters = asdict(WorkerCounters(**counted))
        memory = {"peak_bytes": 1, "driver_bytes": 1, "free_bytes": 1, "gradient_bytes": 10**8}
        return {
            "steps": 40,
            "step_s": 1.5,
            "weights": 0,
            "shards": 2,
            "variables": {},
            "counters": counters,
        } | memory

    protected = gpu_results.RunResult.of_ranks(
        [row(mirrored_bytes=8e9, network_s=4, drill_s=16), row(mirrored_bytes=4e9, network_s=4)]
    )
    check, _ = gpu_results.costs(protected, RESULT, "fsdp_")
    assert check.found.endswith("each step sends 200 MB to a mirror, over TCP at 1 GB/s")
    assert check.figures["fsdp_step_overhead"] == pytest.approx(0.1)


def test_failed_pin_fails_the_memory_check_of_any_job() -> None:
    _, memory = gpu_results.costs(replace(RESULT, pin_error="error 2"), RESULT)
    assert memory.outcome == "failed" and "error 2" in memory.found


@pytest.mark.parametrize(
    ("changes", "problems"),
    [
        ({}, {}),
        ({"incidents": [INCIDENT]}, {"mirror": "failed", "restart in place": "failed"}),
        (
            {"incidents": []},
            dict.fromkeys(
                ("fsdp-one-queue kill", "mirror", "restart in place", "one hardware queue"), "failed"
            ),
        ),
        ({"after": replace(RESULT, weights=[1.0, 3.0])}, {"fsdp-one-queue kill": "failed"}),
        ({"before": replace(RESULT, weights=[1.0, 3.0])}, {"fsdp-one-queue kill": "failed"}),
        ({"before": replace(RESULT, pin_error="error 2")}, {"mirror": "failed"}),
        ({"after": replace(RESULT, pin_error="error 2")}, {"mirror": "failed"}),
        ({"after": replace(RESULT, mirror_tcp_reason="no /proc")}, {"mirror": "warning"}),
        ({"after": replace(RESULT, has_one_queue=False)}, {"one hardware queue": "failed"}),
        ({"after": replace(RESULT, step_s=3.6)}, {"fsdp-one-queue after recovery": "warning"}),
        ({"after": replace(RESULT, driver_bytes=1 << 30)}, {"fsdp-one-queue after recovery": "warning"}),
    ],
)
def test_sharded_checks_need_evidence(changes: dict[str, object], problems: dict[str, str]) -> None:
    trial = replace(FSDP, **changes)
    checks = [
        *gpu_results.kill_checks(trial),
        gpu_results.mirror(trial),
        gpu_results.restart_in_place([trial]),
        gpu_results.one_queue([trial, replace(FSDP, name="hsdp-one-queue")]),
    ]
    assert {check.name: check.outcome for check in checks if check.outcome != "ok"} == problems


def test_memory_outside_tensors_is_reported() -> None:
    _, memory = gpu_results.costs(replace(RESULT, driver_bytes=800), RESULT)
    assert memory.figures == {"extra_device_bytes": 0, "extra_driver_bytes": 300}


def test_shared_gpu_gives_no_times_and_no_memory_of_the_driver() -> None:
    before = replace(RESULT, is_timed=False)
    crowded = replace(before, step_s=9.0, driver_bytes=1 << 40, peak_bytes=150)
    row = {"count": 10, "total_s": 1.0, "wrong": 0}
    checks = [
        *gpu_results.costs(crowded, before),
        *gpu_results.kill_checks(replace(FSDP, before=before, after=crowded)),
        gpu_results.transfer_rate([KILL], reports(), is_timed=False),
        gpu_results.small_collectives([row], (), []),
    ]
    assert [check.outcome for check in checks] == ["ok"] * 4
    figures = {name: value for check in checks for name, value in check.figures.items()}
    assert figures == {"extra_device_bytes": 50, "fsdp_one_queue_kill_s": 3.0}


def test_crash_or_wrong_sum_fails_the_small_collectives() -> None:
    row = {"count": 10, "total_s": 1.0, "wrong": 0}
    assert gpu_results.small_collectives([row], [row], []).outcome == "ok"
    assert gpu_results.small_collectives([row], [row], [INCIDENT]).outcome == "failed"
    assert gpu_results.small_collectives([row, row | {"wrong": 1}], [row], []).outcome == "failed"


@pytest.mark.parametrize("scheduler", ["slurm", "kubernetes --image image --volume claim:/shared"])
def test_submitted_test_runs_once_on_each_node(scheduler: str, capsys: pytest.CaptureFixture[str]) -> None:
    line = f"submit {scheduler} --dry-run --nodes 2 --gpus-per-node 8 keepstep doctor --gpu --log-dir /shared"
    assert run(line.split()) == 0
    printed = capsys.readouterr().out
    assert all(flag in printed for flag in ("--nproc-per-node=1", "--module", "--no-transparent"))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("submit kubernetes --dry-run --image image keepstep doctor --gpu", "needs a volume"),
        ("submit slurm --dry-run keepstep doctor --gpu --state-gb 1", "No such option"),
        ("submit slurm --dry-run --spare-nodes 1 keepstep doctor --gpu", "omit --spare-nodes"),
        ("doctor --gpu --time-limit 15", "at least 60 s"),
        ("doctor --time-limit 1h", "requires --gpu"),
        ("doctor --kill wait=no", "requires --gpu"),
        ("doctor --gpu --kill rank=1,step=7", "must be wait=yes or wait=no"),
    ],
)
def test_bad_command_is_rejected_at_once(line: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(line.split()) == 2
    assert message in capsys.readouterr().err
