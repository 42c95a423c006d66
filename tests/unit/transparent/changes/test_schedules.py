"""After a change, each scheduler gives the rates of a run that always had the new settings."""

from __future__ import annotations

import pytest
from torch.optim import lr_scheduler

from keepstep.transparent.problems import RestoreError

SAVED_STEP = 6
SCRIPT = """
import torch
from torch.optim import lr_scheduler as ls
steps = 8
rate = 0.1
optimizer = torch.optim.Adam([{{"params": []}}, {{"params": [], "lr": rate / 3}}], rate)
o = optimizer
scheduler = {}
for n in range(steps):
    step()
    log.append([(group["lr"], group["betas"]) for group in o.param_groups])
    {}
"""
PYTORCH = {
    "LambdaLR": "o, lambda done: 1 - done / steps",
    "MultiplicativeLR": "o, lambda done: 0.1 ** (1 / steps)",
    "StepLR": "o, steps // 4",
    "MultiStepLR": "o, [steps // 2, steps - 1]",
    "ConstantLR": "o, 0.3, steps // 2",
    "LinearLR": "o, 1.0, 0.0, steps - 2",
    "ExponentialLR": "o, 0.1 ** (1 / steps)",
    "PolynomialLR": "o, steps, 2",
    "CosineAnnealingLR": "o, steps",
    "CosineAnnealingWarmRestarts": "o, steps // 4, 2",
    "CyclicLR": "o, rate / 10, rate, steps // 4, mode='triangular2'",
    "OneCycleLR": "o, rate, steps",
    "SequentialLR": "o, [ls.LinearLR(o, total_iters=steps // 2), ls.CosineAnnealingLR(o, steps)], [steps // 2]",
    "ChainedScheduler": "[ls.ConstantLR(o, 0.3, steps // 2), ls.PolynomialLR(o, steps)]",
    "ReduceLROnPlateau": "o, factor=0.5, patience=1",
}
MORE_STEPS = {"steps = 8": "steps = 20"}
LOWER_RATE = {"rate = 0.1": "rate = 0.025"}

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")


def check(resume, scheduler, changes, stepping="scheduler.step()"):
    changed = script = SCRIPT.format(scheduler, stepping)
    for old, new in changes.items():
        changed = changed.replace(old, new)
    expected = []
    exec(changed, {"log": expected, "step": lambda: None})
    log, report = resume(script, changes, saved_step=SAVED_STEP)
    assert log[SAVED_STEP:] == expected[SAVED_STEP:], scheduler
    assert not report.kept


def test_all_of_pytorchs_schedulers_are_covered():
    assert {*PYTORCH, "LRScheduler"} == set(lr_scheduler.__all__)


@pytest.mark.slow
@pytest.mark.parametrize("changes", [MORE_STEPS, LOWER_RATE], ids=["steps", "rate"])
@pytest.mark.parametrize("name", PYTORCH)
def test_pytorch_schedule_follows_its_new_settings(resume, name, changes):
    metric = "1.0" if name == "ReduceLROnPlateau" else ""
    check(resume, f"ls.{name}({PYTORCH[name]})", changes, f"scheduler.step({metric})")


@pytest.mark.extended
@pytest.mark.slow
def test_transformers_schedules_follow_their_new_settings(resume):
    options = {
        "cosine_with_min_lr": {"min_lr": 0.001},
        "cosine_warmup_with_min_lr": {"min_lr": 0.001},
        "warmup_stable_decay": {"num_decay_steps": 3},
    }
    for name in (kind.value for kind in pytest.importorskip("transformers").SchedulerType):
        scheduler = (
            f"__import__('transformers').get_scheduler({name!r}, o, steps // 4, steps, {options.get(name)})"
        )
        metric = "1.0" if name in ("reduce_lr_on_plateau", "greedy") else ""
        check(resume, scheduler, MORE_STEPS | LOWER_RATE, f"scheduler.step({metric})")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scheduler", "changes", "stepping"),
    [
        (
            "ls.PolynomialLR(o, steps)",
            MORE_STEPS,
            "scheduler.step(); o.param_groups[0]['lr'] /= 1 + (n == 2)",
        ),
        ("ls.LambdaLR(o, lambda done: 1 - done / 9)", {"done / 9": "done / 50"}, "n % 4 or scheduler.step()"),
        ("torch.optim.swa_utils.SWALR(o, 0.01, steps)", MORE_STEPS, "scheduler.step()"),
    ],
    ids=["halved by the script", "edited and stepped per epoch", "weight averaging"],
)
def test_unusual_schedule_follows_its_new_settings(resume, scheduler, changes, stepping):
    check(resume, scheduler, changes, stepping)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"steps = 8": "steps = 4"}, "OneCycleLR cannot repeat its 6 steps"),
        ({"], rate)": "], rate, amsgrad=True)"}, "amsgrad.* needs other optimizer state"),
        ({"OneCycleLR(o, rate, ": "StepLR(o, "}, "scheduler was <OneCycleLR>"),
    ],
)
def test_setting_that_cannot_take_effect_is_refused(resume, changes, reason):
    with pytest.raises(RestoreError, match=reason):
        resume(
            SCRIPT.format("ls.OneCycleLR(o, rate, steps)", "scheduler.step()"), changes, saved_step=SAVED_STEP
        )
