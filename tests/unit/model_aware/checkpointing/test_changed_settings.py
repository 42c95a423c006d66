"""Which of a new setup's settings are named, applied or refused in a resume."""

import time

import pytest
import torch
from torch.optim import lr_scheduler as schedulers

from keepstep.errors import UsageError
from keepstep.model_aware.checkpointing import changed_settings
from keepstep.model_aware.checkpointing.changed_settings import ScriptSettings
from keepstep.model_aware.loaders.epoch_split import EpochResize, EpochSplit
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.tensors import serialization


def warm_up_and_decay(optimizer, length):
    return [
        schedulers.LinearLR(optimizer, total_iters=3),
        schedulers.CosineAnnealingLR(optimizer, length, 1e-4),
    ]


class Wrapper:
    def __init__(self, inner):
        self.inner = inner
        self.step, self.state_dict, self.load_state_dict = inner.step, inner.state_dict, inner.load_state_dict


SCHEDULES = {
    "wrapped": lambda opt, n: [Wrapper(schedulers.CosineAnnealingLR(opt, n))],
    "none": lambda opt, n: [],
    "step": lambda opt, n: [schedulers.StepLR(opt, n // 5)],
    "milestones": lambda opt, n: [schedulers.MultiStepLR(opt, [2, n // 3])],
    "exponential": lambda opt, n: [schedulers.ExponentialLR(opt, 1 - 1 / n)],
    "polynomial": lambda opt, n: [schedulers.PolynomialLR(opt, n // 3)],
    "lambda": lambda opt, n: [schedulers.LambdaLR(opt, lambda step: step / 50)],
    "restarts": lambda opt, n: [schedulers.CosineAnnealingWarmRestarts(opt, n // 5, 2)],
    "cyclic": lambda opt, n: [schedulers.CyclicLR(opt, 1e-4, opt.defaults["lr"], n)],
    "one cycle": lambda opt, n: [schedulers.OneCycleLR(opt, opt.defaults["lr"], n)],
    "two": warm_up_and_decay,
    "chained": lambda opt, n: [schedulers.ChainedScheduler(warm_up_and_decay(opt, n))],
    "sequential": lambda opt, n: [schedulers.SequentialLR(opt, warm_up_and_decay(opt, n), [n // 3])],
}


class Script:
    def __init__(self, schedule=SCHEDULES["none"], *, length=20, lr=0.1, values=None, **options):
        model = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.Adam(model.parameters(), lr, **options)
        self.group, self.values = self.optimizer.param_groups[0], values or {}
        self.schedulers, self.protected = schedule(self.optimizer, length), Protected()
        self.protected.add(
            model=model, optimizer=self.optimizer, schedulers=self.schedulers, values=self.values
        )
        self.settings = ScriptSettings(self.protected, resumes=True)

    def train(self, steps=7, *metric):
        for _ in range(steps):
            self.optimizer.step()
            for scheduler in self.schedulers:
                scheduler.step(*metric)
        return self

    def resume(self, old, *, apply=True, has_setup=True, **resize):
        self.protected.load_values(serialization.from_bytes(serialization.to_bytes(old.protected.values())))
        self.settings.resume(old.settings.encoded if has_setup else b"", apply=apply, **resize)
        return self

    def refuses(self, old, **resize):
        return [change.name for change in self.resume(old, apply=False, **resize).settings.unapplied]

    @property
    def changes(self):
        return self.settings.applied, self.settings.ignored


@pytest.mark.parametrize("name", SCHEDULES)
@pytest.mark.parametrize("change", [{"lr": 0.03}, {"length": 30, "weight_decay": 0.5}])
def test_schedule_continues_as_if_it_had_always_had_the_new_settings(name, change):
    schedule = SCHEDULES[name]
    old = Script(schedule).train()
    warned = Script(schedule, **change).resume(old, apply=False)
    assert warned.settings.ignored and warned.protected.values() == old.protected.values()
    new, reference = Script(schedule, **change).resume(warned.train(1)), Script(schedule, **change).train(8)
    assert new.settings.applied and not new.settings.ignored
    assert new.protected.values() == reference.protected.values()
    later = Script(schedule, **change).resume(new.train())
    assert later.changes == ([], []) and later.protected.values() == reference.train().protected.values()


@pytest.mark.parametrize("name", SCHEDULES)
def test_checkpoint_without_a_setup_still_takes_a_new_rate(name):
    schedule = SCHEDULES[name]
    old = Script(schedule).train()
    assert Script(schedule).resume(old, has_setup=False).changes == ([], [])
    new = Script(schedule, lr=0.03).resume(old, has_setup=False)
    assert new.train(2).group["lr"] == pytest.approx(Script(schedule, lr=0.03).train(9).group["lr"])


def test_reductions_on_a_plateau_are_kept():
    def plateau(optimizer, _):
        return [schedulers.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)]

    new = Script(plateau, lr=0.5).resume(Script(plateau, lr=1.0).train(3, 1.0))
    assert new.changes == (["optimizer.param_groups[0].lr was 0.25 and is 0.125"], [])


@pytest.mark.parametrize("has_setup", [True, False])
def test_state_in_a_parameter_group_is_no_setting(has_setup):
    def add_state(optimizer, _):
        optimizer.param_groups[0].update(scratch=torch.rand(100_000), count=0)
        return []

    old = Script(add_state)
    old.group["count"] = 5
    new = Script(add_state, lr=0.5).resume(old, has_setup=has_setup)
    assert new.changes == (["optimizer.param_groups[0].lr was 0.1 and is 0.5"], [])
    assert torch.equal(new.group["scratch"], old.group["scratch"]) and len(new.settings.encoded) < 100_000


def test_tensor_rate_changes_in_place():
    rate, schedule = torch.tensor(0.5), SCHEDULES["exponential"]
    new = Script(schedule, length=2, lr=rate).resume(
        Script(schedule, length=2, lr=torch.tensor(1.0)).train(2)
    )
    assert new.group["lr"] is rate and rate == 0.125


def test_what_cannot_be_merged_is_refused_by_name():
    with pytest.raises(UsageError, match="amsgrad was False and is True"):
        Script(amsgrad=True).resume(Script().train())
    with pytest.raises(UsageError, match="StepLR in the checkpoint, but ExponentialLR"):
        Script(SCHEDULES["exponential"]).resume(Script(SCHEDULES["step"]).train())
    with pytest.raises(UsageError, match="OneCycleLR cannot repeat its 7 steps"):
        Script(SCHEDULES["one cycle"], length=5).resume(Script(SCHEDULES["one cycle"]).train())
    old = Script()
    old.group["eps"] = 0.5
    with pytest.raises(UsageError, match=r"eps was 1e-08 and is 1\.0 in the setup, but training"):
        Script(eps=1.0).resume(old)


def test_only_plain_values_that_training_left_alone_are_replaced():
    def values(n):
        fixed = {"nan": float("nan"), "noise": torch.rand(2), "same": list(range(100)), "steps": 0}
        return {"clip": n, "seen": n, "api_key": f"hunter{n}", "order": [n] * 100, f"only{n}": 1, **fixed}

    old = Script(values=values(1))
    old.values.update(seen=9, steps=7, best=0.5)
    new = Script(values=values(2)).resume(old)
    assert [new.values[key] for key in ("clip", "seen", "steps", "best", "order")] == [
        2,
        9,
        7,
        0.5,
        [2] * 100,
    ]
    assert torch.equal(new.values["noise"], old.values["noise"]) and "only1" not in new.values
    applied, ignored = new.changes
    assert [text.split()[0] for text in applied] == [
        f"values.{key}" for key in ("clip", "api_key", "order", "only1", "only2")
    ]
    assert ignored == ["values.seen was 1 and is 2 in the setup, but it is training state"]
    assert "hunter" not in str(applied)


def test_overridden_rate_stops_a_resume_unless_it_may_follow_the_world_size():
    old = Script().train()
    assert Script(lr=0.5).refuses(old) == ["optimizer.param_groups[0].lr"]
    resized = Script(lr=0.2)
    assert not resized.refuses(old, resized=True) and not Script(lr=0.2).refuses(resized)


def test_setup_that_loads_the_scripts_own_progress_is_no_change():
    def loading(optimizer, _):
        scheduler = schedulers.ExponentialLR(optimizer, 0.5)
        optimizer.step()
        scheduler.step()
        return [scheduler]

    assert not Script(loading).refuses(Script(lambda opt, n: [schedulers.ExponentialLR(opt, 0.5)]).train())


def test_plain_value_stops_a_resume_only_after_an_edit(monkeypatch):
    def values(number):
        return {"clip": number, "started": time.time() + number, "run_id": f"word{number}"}

    old = Script(values=values(1))
    assert not Script(values=values(2)).refuses(old)
    monkeypatch.setattr(changed_settings, "_digest_of_code", lambda: "edited")
    assert Script(values=values(2)).refuses(old) == ["values.clip"]
    harmless = Script(values=values(1))
    assert not harmless.refuses(old) and not Script(values=values(2)).refuses(harmless)


SIZED = {
    name: SCHEDULES[name] for name in SCHEDULES if name not in ("none", "lambda", "exponential", "two")
} | {
    "linear function": lambda opt, n: [schedulers.LambdaLR(opt, lambda step: max(0, 1 - step / n))],
    "late decay": lambda opt, n: [schedulers.LambdaLR(opt, lambda step: min(1, max(0, 9 - 9 * step / n)))],
}


def resize(old_ranks, new_ranks):
    """Describe a resize after 32 of 80 samples, in the second of three epochs."""
    splits = [EpochSplit(80, ranks, 4 * ranks, False, "pad") for ranks in (old_ranks, new_ranks)]
    return EpochResize.between(*splits, epoch=1, offset=32, epochs=3)


@pytest.mark.parametrize("name", SIZED)
@pytest.mark.parametrize(("old_ranks", "ranks"), [(2, 1), (1, 2), (2, 3)])
@pytest.mark.parametrize("apply", [False, True])
def test_schedule_ends_with_the_last_epoch_after_a_resize(name, old_ranks, ranks, apply):
    length, remaining = {1: (60, 32), 2: (30, 16), 3: (21, 11)}[ranks]
    old = Script(SIZED[name], length=60 // old_ranks).train(28 // old_ranks)
    new = Script(SIZED[name], length=length).resume(old, apply=apply, epochs=resize(old_ranks, ranks))
    reference = Script(SIZED[name], length=length).train(length - remaining)
    assert new.group["lr"] == reference.group["lr"] and not new.settings.ignored
    later = Script(SIZED[name], length=length).resume(new, apply=False)
    assert later.changes == ([], [])
    assert later.train(remaining).protected.values() == reference.train(remaining).protected.values()


@pytest.mark.parametrize("name", [*SIZED, "lambda"])
def test_resize_keeps_a_schedule_of_fixed_length_and_the_saved_rate(name):
    schedule = (SCHEDULES | SIZED)[name]
    old = Script(schedule, length=100).train(14)
    new = Script(schedule, length=100, lr=0.05).resume(old, apply=False, epochs=resize(2, 1))
    assert not new.settings.applied and new.protected.values() == old.protected.values()
