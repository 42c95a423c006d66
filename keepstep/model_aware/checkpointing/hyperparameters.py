"""Give optimizers and learning rate schedulers the settings of a new setup, after a checkpoint is loaded.

Most schedulers derive each rate from the previous one, so replacing their settings would not change the rate.
Instead, the states of both setups are stepped to the checkpoint's position, and merged there.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch.optim import SGD, Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from keepstep.errors import UsageError
from keepstep.model_aware.checkpointing import schedule_length
from keepstep.model_aware.checkpointing.value_merge import ABSENT, ValueChange, is_equal, merge
from keepstep.model_aware.loaders.epoch_split import EpochResize
from keepstep.model_aware.state.containers import IMMUTABLE, copy_state
from keepstep.model_aware.state.optimizers import load_group
from keepstep.model_aware.state.registry import Protected
from keepstep.model_aware.validation.update_inputs import schedulers_within
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.schedules import STRUCTURAL_OPTIONS, position_of, step_to

States = dict[str, Any]  # by registered name

DERIVED_KEYS = frozenset(
    ("_last_lr", "_step_count", "_is_initial", "_get_lr_called_within_step", "param_names")
)
# Settings that PyTorch's schedulers never change.
_CONSTANT = frozenset(
    """base_lrs max_lrs min_lrs gamma step_size milestones _milestones factor start_factor end_factor total_iters power
    T_max eta_min patience threshold cooldown total_size step_ratio total_steps _schedule_phases""".split()  # noqa: SIM905
)


# The same for parameter groups, in which some optimizers also keep state.
_GROUP_SETTINGS = frozenset(
    (
        "lr",
        "initial_lr",
        "max_lr",
        "min_lr",
        "weight_decay",
        "betas",
        "eps",
        "momentum",
        "nesterov",
        "amsgrad",
    )
)


class Hyperparameters:
    """The registered parameter groups, and the schedulers that `others` are or hold.

    Attributes:
        kinds: The class of each outermost scheduler and those of its parts, by name.
    """

    def __init__(self, protected: Protected, others: Mapping[str, Any]) -> None:
        # ZeRO copies its groups to its inner optimizer in every step.
        inner = [getattr(optimizer, "optim", None) for optimizer in protected.partitioned]
        self._groups = {
            f"{name}.param_groups[{index}]": (value, index)
            for name, value in (protected.optimizers | protected.per_rank).items()
            if isinstance(value, Optimizer) and value not in inner
            for index in range(len(value.param_groups))
        }
        every = schedulers_within(others.values())
        seen = [item for outer in every for item in schedulers_within([outer]) if item is not outer]
        self._named: dict[str, Any] = {}
        for name, value in others.items():
            found = [
                item
                for item in schedulers_within([value])
                if item not in seen and type(item.state_dict()) is dict
            ]
            self._named |= {
                name if len(found) == 1 else f"{name}#{at}": item for at, item in enumerate(found)
            }
            seen += found
        self.kinds = {
            name: "+".join(type(item).__name__ for item in schedulers_within([outer]))
            for name, outer in self._named.items()
        }
        self._follows_metric = any(isinstance(item, ReduceLROnPlateau) for item in every)
        self._schedulers = [item for item in self._named.values() if not isinstance(item, ReduceLROnPlateau)]

    def states(self) -> States:
        """Return a copy of the current states, without what cannot be a setting."""
        views = {name: optimizer.param_groups[index] for name, (optimizer, index) in self._groups.items()}
        views |= {name: scheduler.state_dict() for name, scheduler in self._named.items()}
        return {
            name: {
                key: copy_state(value) for key, value in view.items() if key != "params" and _is_plain(value)
            }
            for name, view in views.items()
        }

    def _restore(self, states: States) -> None:
        for name, (optimizer, index) in self._groups.items():
            group = optimizer.param_groups[index]
            values = {key: group.get(key) for key in states[name]}
            load_group(values, states[name])
            group.update(values)
        for name, scheduler in self._named.items():
            scheduler.load_state_dict(scheduler.state_dict() | copy_state(states[name]))

    def differences(self, old: States, new: States) -> list[ValueChange]:
        """Return the settings in which two setups differ."""
        found: list[ValueChange] = []
        merge(ValueChange((), old, new, new), found.append)
        # Another version of a library may have more options, which are off.
        return [
            change
            for change in found
            if DERIVED_KEYS.isdisjoint(change.path) and not _is_switched_off(change.old, change.new)
        ]

    def apply(self, old: States, new: States) -> list[str]:
        """Change the loaded objects, and name what has changed in them.

        Raises:
            UsageError: With the name of a setting that cannot take effect. The objects are then invalid.
        """
        for change in self.differences(old, new):
            self._check_structure(change)
        saved, positions = self.states(), list(map(position_of, self._schedulers))
        merged = merge(
            ValueChange((), self._stepped(old, positions), self._stepped(new, positions), saved), _resolve
        )
        self._restore(merged)
        for name, (optimizer, index) in self._groups.items():
            for key in saved[name].keys() - merged[name].keys():
                optimizer.param_groups[index].pop(key, None)
        return [change.describe() for change in self.differences(saved, merged)]

    def fit_to_epochs(self, old: States, new: States, resize: EpochResize) -> tuple[States, list[str]]:
        """Resize the loaded schedules that follow the length of an epoch. Raises UsageError, like `apply`.

        Returns:
            The setup that is then in effect, and what has changed.
        """
        fitted = dict(old)
        positions = list(map(position_of, self._schedulers))
        moved = list(positions)
        stepped = {name: item for name, item in self._named.items() if item in self._schedulers}
        functions = []
        for index, (name, scheduler) in enumerate(stepped.items()):
            position = positions[index]
            if not schedule_length.counts_batches(position, resize):
                continue
            if schedule_length.has_resized_function(scheduler, position, resize):
                functions.append(name)
            setup = schedule_length.with_new_lengths(old[name], new[name])
            if setup is not None or name in functions:
                fitted[name] = setup or old[name]
                moved[index] = schedule_length.moved_position(position, resize)
        if moved == positions and not self.differences(old, fitted):
            return old, []
        saved = self.states()
        # A script's old function is gone, so the saved state stands in for the replay of its schedule.
        replayed = [(moved if name in functions else positions)[index] for index, name in enumerate(stepped)]
        expected = self._stepped(old, replayed)
        for name in functions:
            expected[name] = saved[name]
            for group, (optimizer, _) in self._groups.items():
                if optimizer is stepped[name].optimizer:
                    expected[group]["lr"] = saved[group]["lr"]
        merged = merge(ValueChange((), expected, self._stepped(fitted, moved), saved), _resolve)
        self._restore(merged)
        return fitted, [change.describe() for change in self.differences(saved, merged)]

    def _check_structure(self, change: ValueChange) -> None:
        (optimizer, _), key = self._groups.get(change.path[0], (None, 0)), change.path[-1]
        adds_buffer = key == "momentum" and not isinstance(getattr(optimizer, "optim", optimizer), SGD)
        if (
            optimizer is not None
            and (key in STRUCTURAL_OPTIONS or adds_buffer)
            and _is_on(change.old) != _is_on(change.new)
        ):
            raise UsageError(
                f"{change.describe()}, which needs other optimizer state than the checkpoint has"
            )

    def _stepped(self, states: States, positions: list[int]) -> States:
        """Return what becomes of a setup's states."""
        self._restore(states)
        step_to(self._schedulers, positions)
        # Other keys are left over from the checkpoint or from the other setup.
        return {
            name: {key: value for key, value in state.items() if key in states[name]}
            for name, state in self.states().items()
        }

    def infer_setup(self, new: States) -> States:
        """Estimate the old setup from the loaded states, for a checkpoint of release 0.2.0, which lacks it."""
        saved = self.states()
        old: States = merge(
            ValueChange((), saved, new, copy_state(new)),
            lambda change: change.new if _CONSTANT.isdisjoint(change.path) else change.old,
        )
        for name in self._groups:
            group, loaded = old[name], saved[name]
            scheduled = {"momentum", "betas"} if "base_momentum" in loaded else set()
            if "initial_lr" in loaded or self._follows_metric:
                scheduled.add("lr")
            if "initial_lr" in loaded and group.get("initial_lr"):
                group["lr"] = group["lr"] * (loaded["initial_lr"] / group["initial_lr"])
            group.update(
                {key: loaded[key] for key in _GROUP_SETTINGS.intersection(group, loaded) - scheduled}
            )
        return old


def _is_plain(value: Any) -> bool:
    try:
        return type(value) in IMMUTABLE or all(tensor.numel() == 1 for tensor in serialization.pack(value)[1])
    except serialization.UnpackableError:
        return False


def _is_on(value: Any) -> bool:
    return value is not ABSENT and bool(value)


def _is_switched_off(*values: Any) -> bool:
    return any(value is ABSENT for value in values) and all(
        value is ABSENT or value is None or value is False for value in values
    )


def _resolve(change: ValueChange) -> Any:
    if is_equal(change.saved, change.old) or is_equal(change.saved, change.new):
        return change.new
    if (change.path[-1] == "lr" or change.path[-2:-1] == ("_last_lr",)) and change.old:
        return change.saved * (change.new / change.old)  # keeps the reductions by a metric or by the script
    if not DERIVED_KEYS.isdisjoint(change.path):
        return change.saved
    raise UsageError(
        f"{change.describe()} in the setup, but training has changed it too, so the two cannot be merged"
    )
