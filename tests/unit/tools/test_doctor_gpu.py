"""`keepstep doctor --gpu` without a GPU, and its results for failures that the CUDA stub cannot produce."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keepstep.client.step_reports import RunReports, StepReport
from keepstep.tools.doctor import gpu_results
from tests.integration.jobs import keepstep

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


def reports(changed: str = "", since: int = 0) -> RunReports:
    """Return six steps of three ranks. The value `changed` differs on the last rank from step `since`."""

    def line(rank: int, step: int) -> StepReport:
        values = {
            name: float((name, rank) == (changed, 2) and step >= since)
            for name in ("loss", "weights", "probe")
        }
        return StepReport(rank=rank, step=step, generation=0, worker=rank, time_s=0.0, values=values)

    return RunReports(lines={rank: [line(rank, step) for step in range(6)] for rank in range(3)})


@pytest.mark.slow
def test_no_gpu_gives_one_message(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    message, fix = keepstep("doctor", "--gpu", code=1).splitlines()
    assert "found 0 visible NVIDIA GPUs" in message and "CUDA_VISIBLE_DEVICES" in fix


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
    check = gpu_results.transfer_rate([KILL], fell_back=True)
    assert (check.outcome, check.figures) == ("warning", {"transfer_bytes_per_s": 500})
    assert [gpu_results.overhead(step_s, 1.0).outcome for step_s in (1.02, 1.5)] == ["ok", "warning"]
