"""Compare a model-aware script's setup with the one that a checkpoint continues, and apply the changes if asked to.

A checkpoint stores the registered values as the setup left them. That tells a changed setting from trained state.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import sys
from types import ModuleType
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, IterableDataset, Sampler

from keepstep.errors import UsageError
from keepstep.model_aware.checkpointing.hyperparameters import DERIVED_KEYS, Hyperparameters
from keepstep.model_aware.checkpointing.value_merge import (
    ABSENT,
    ValueChange,
    holds_data,
    is_equal,
    merge,
    summarize,
)
from keepstep.model_aware.loaders.epoch_split import EpochResize
from keepstep.model_aware.state import stateful
from keepstep.model_aware.state.diverged import Diverged
from keepstep.model_aware.state.registry import Protected
from keepstep.system.code_origin import CodeOrigin, origin_of
from keepstep.worker.process.inputs import input_recorder
from keepstep.worker.process.inputs.setup_inputs import (
    InputChange,
    InputChangeKind,
    SetupInputs,
    holds_settings,
)
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.generators import is_generator

_WITHOUT_SETTINGS = (Tensor, nn.Module, Optimizer, Diverged)
# Parts of a data position only make sense together.
_POSITIONS = (DataLoader, IterableDataset, Sampler)


class ScriptSettings:
    """The settings of this process's setup. Create it when the loop starts, before any state is loaded.

    Attributes:
        encoded: The setup that is in effect, for checkpoints. It stays the old one while changes are ignored.
        applied: The changes that `resume` has made.
        ignored: Those that the checkpoint overrides.
        unapplied: The changed inputs and overridden settings of a resume that has not applied changes.
    """

    def __init__(self, protected: Protected, *, resumes: bool) -> None:
        registered = {
            name: value
            for name, value in (protected.others | protected.per_rank).items()
            if not isinstance(value, _WITHOUT_SETTINGS) and not is_generator(value)
        }
        self._per_rank = set(protected.per_rank)
        self._hyperparameters = Hyperparameters(protected, registered)
        self._objects = {
            name: value for name, value in registered.items() if not isinstance(value, LRScheduler)
        }
        self._values = {name: stateful.snapshot(value) for name, value in self._objects.items() if resumes}
        self._setup: dict[str, Any] = {
            "inputs": input_recorder.finish().encode(),
            "hyperparameters": self._hyperparameters.states(),
            "schedulers": self._hyperparameters.kinds,
            "values": {name: summarize(stateful.view(value)) for name, value in self._objects.items()},
            "code": _digest_of_code(),
        }
        self._has_optimizer_state = any(optimizer.state for optimizer in protected.optimizers.values())
        self.encoded = serialization.to_bytes(self._setup)
        self.applied: list[str] = []
        self.ignored: list[str] = []
        self.unapplied: list[InputChange] = []
        self._overridden_hyperparameters: list[ValueChange] = []
        self._overridden_values: list[ValueChange] = []

    def resume(
        self, encoded: bytes, *, apply: bool, resized: bool = False, epochs: EpochResize | None = None
    ) -> None:
        """Compare with a checkpoint's setup. Call it once, after the checkpoint is loaded.

        Args:
            encoded: The stored setup. Checkpoints of release 0.2.0 have none.
            apply: Whether the new settings take effect.
            resized: Whether the world size has changed, so that per-rank values are expected to differ.
            epochs: How the epochs have changed with it. Schedules follow them even without `apply`.

        Raises:
            UsageError: If a change is to be applied but cannot be.
        """
        new = self._setup
        if encoded:
            old = serialization.from_bytes(encoded)
        else:
            old = new | {"hyperparameters": self._hyperparameters.infer_setup(new["hyperparameters"])}
        for section in ("values", "hyperparameters"):
            old[section] = {name: old[section].get(name, value) for name, value in new[section].items()}
        if resized:
            old["values"] |= {name: new["values"][name] for name in self._per_rank & new["values"].keys()}
        saved_inputs = SetupInputs.decode(old["inputs"])
        inputs = input_recorder.finish(saved_inputs)
        changes = saved_inputs.changes(inputs, input_recorder.launch_details())
        if apply:
            self.applied += [change.text for change in changes]
        else:
            self.ignored += [
                f"{change.text}, which affects only what is not registered" for change in changes
            ]
        if epochs is not None and old["schedulers"] == new["schedulers"]:
            old["hyperparameters"], fitted = self._hyperparameters.fit_to_epochs(
                old["hyperparameters"], new["hyperparameters"], epochs
            )
            self.applied += fitted
        self._merge_hyperparameters(old, apply=apply)
        for name, value in self._objects.items():
            if not is_equal(old["values"][name], new["values"][name]):
                self._merge_values(
                    name, old["values"][name], apply=apply and not isinstance(value, _POSITIONS)
                )
        self._values.clear()
        if not apply:
            old["was_resized"] = resized or old.get("was_resized", False)
            overridden = self._chosen_by_user(old, changes)
            self.unapplied += [*changes, *overridden]
            if not overridden:  # so a later difference does not come from the edits so far
                old["code"] = new["code"]
        in_effect = saved_inputs.after_resume(inputs, applied=apply)
        self.encoded = serialization.to_bytes((new if apply else old) | {"inputs": in_effect.encode()})

    def _chosen_by_user(self, old: dict[str, Any], changes: list[InputChange]) -> list[InputChange]:
        """Return the overridden settings, apart from those that may differ although the user has changed nothing."""
        code = self._setup["code"]
        is_edited = old.get("code", code) != code or any(
            change.kind is InputChangeKind.EDITED and holds_settings(change.name) and not change.is_incidental
            for change in changes
        )
        hyperparameters = self._overridden_hyperparameters
        has_own_progress = self._has_optimizer_state or any(
            "last_epoch" in change.path for change in hyperparameters
        )
        if is_edited:
            chosen = [*hyperparameters, *self._overridden_values]
        # A rate may follow the world size, or come from the script's own checkpoint.
        elif old["was_resized"] or has_own_progress:
            chosen = []
        else:
            # A setup may draw any plain value at random, and another version of a library may have more options.
            chosen = [
                change for change in hyperparameters if change.old is not ABSENT and change.new is not ABSENT
            ]
        launch = input_recorder.launch_details()
        return [
            InputChange(change.describe(), InputChangeKind.SETTING, change.name)
            for change in chosen
            if not launch.explain(f"{change.name}={change.old!r}", f"{change.name}={change.new!r}")
        ]

    def _merge_hyperparameters(self, old: dict[str, Any], *, apply: bool) -> None:
        states = old["hyperparameters"], self._setup["hyperparameters"]
        replaced = [
            f"{name} is {old['schedulers'][name]} in the checkpoint, but {kind} in the script"
            for name, kind in self._hyperparameters.kinds.items()
            if old["schedulers"].get(name, kind) != kind
        ]
        differences = self._hyperparameters.differences(*states)
        if not apply:
            self.ignored += replaced + [change.describe() for change in differences]
            self._overridden_hyperparameters = differences
            self.unapplied += [InputChange(text, InputChangeKind.SETTING) for text in replaced]
        elif replaced:
            raise UsageError(replaced[0])
        elif differences:
            self.applied += self._hyperparameters.apply(*states)

    def _merge_values(self, name: str, old: Any, *, apply: bool) -> None:
        def resolve(change: ValueChange) -> Any:
            new, saved = summarize(change.new), summarize(change.saved)
            if is_equal(new, change.old) or is_equal(new, saved) or DERIVED_KEYS.intersection(change.path):
                return change.saved
            text = dataclasses.replace(change, new=new).describe()
            # Refusing this would stop every resume of a script that registers the time of its last log line.
            if not is_equal(saved, change.old) or holds_data(change.saved):
                self.ignored.append(f"{text} in the setup, but it is training state")
                return change.saved
            (self.applied if apply else self.ignored).append(text)
            if not apply:
                self._overridden_values.append(dataclasses.replace(change, new=new))
            return change.new

        count, target = len(self.applied), self._objects[name]
        merged = merge(ValueChange((name,), old, self._values[name], stateful.snapshot(target)), resolve)
        if len(self.applied) > count:
            stateful.restore(target, merged)


def _digest_of_code() -> str:
    """Identify the user's modules by their text, wherever they are."""
    digests = set()
    for module in sys.modules.copy().values():
        if not issubclass(type(module), ModuleType):
            continue
        path = object.__getattribute__(module, "__dict__").get("__file__")  # a lazy module must not load
        if isinstance(path, str) and path.endswith(".py") and origin_of(path) is CodeOrigin.SCRIPT:
            with contextlib.suppress(OSError), open(path, "rb") as file:
                digests.add(hashlib.sha256(file.read()).digest())
    return hashlib.sha256(b"".join(sorted(digests))).hexdigest()[:32]
