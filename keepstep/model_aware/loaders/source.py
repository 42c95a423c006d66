"""Save and load the state of an iterable, covering the differences between data libraries."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import IterableDataset

from keepstep.errors import UsageError
from keepstep.model_aware.loaders.components import (
    attributes,
    components,
    is_hf_stream,
    is_instance,
    is_prepared,
    is_stateful,
    is_torch_loader,
)
from keepstep.model_aware.loaders.generators import with_pipeline_generators
from keepstep.model_aware.loaders.samplers import own_generators
from keepstep.worker.tensors import generators, serialization

MAX_STATE_BYTES = 16 << 20  # saved states are part of each step's per-rank state

REPLAY_COST = (
    "The data position cannot be saved because {reason}. After a failure the job waits while the replacement "
    "reads the epoch again up to that position, which takes longer the further the epoch has progressed. "
    "See docs/guides/model-aware/data-loading.md for sources that resume directly."
)

# Where a Hugging Face stream keeps what `load_state_dict` got. From datasets 5.3 on, the next iteration clears it.
_LOADED_STATE = "_starting_state_dict"

Attribute = tuple[int, str]  # index of the component, attribute name


class IterableSource:
    """An iterable together with the state that determines what it yields.

    Attributes:
        replay_reason: Why a position within an epoch cannot be saved, or None.
        stateful: The objects whose `load_state_dict` may be called.
        generators: The random generators that the pipeline holds.
    """

    def __init__(self, loader: Any, log: Callable[[str], None]) -> None:
        self._loader = loader
        self._log = log
        self.components = components(loader)
        self.generators = with_pipeline_generators(own_generators(loader, self.components), loader)
        self._is_torchdata = is_instance(loader, "torchdata", "StatefulDataLoader")
        uses_dataset = is_torch_loader(loader) and (self._is_torchdata or not is_stateful(loader))
        root = loader.dataset if uses_dataset else loader
        self._root = root if is_stateful(root) and not is_prepared(root) else None
        self._holder = loader if self._is_torchdata else self._root
        self.stateful = [one for one in (self._root, self._holder) if one is not None]
        self.replay_reason = self._find_replay_reason()
        if isinstance(root, Iterator) and not uses_dataset and self._root is None:
            raise UsageError(
                f"run.steps() got a {type(loader).__name__}, which can be read only once. Pass an object whose "
                "__iter__ starts from the beginning, or one with state_dict and load_state_dict."
            )
        # StatefulDataLoader.state_dict() creates the first iterator early, and Accelerate always calls it.
        self._started_early = self._is_torchdata and loader._initial_iter_for_state_dict
        self._checkpoint = None  # the state that the script loaded into a StatefulDataLoader
        if self._is_torchdata:
            self._checkpoint = loader.state_dict() if self._started_early else loader.next_iter_state
        self._initial = {
            (index, name): value
            for index, component in enumerate(self.components)
            if not is_torch_loader(component) and not is_instance(component, "tqdm", "tqdm")
            for name, value in attributes(component).items()
            if value is None or type(value) in (int, bool) or name == _LOADED_STATE
        }
        self._leftovers: dict[Attribute, Any] = {}
        self._iterator: Any = None

    def _find_replay_reason(self) -> str | None:
        loader = self._loader
        if any(is_instance(one, "datasets", "BufferShuffledExamplesIterable") for one in self.components):
            return "the state_dict of a Hugging Face dataset omits its shuffle buffer"
        if self._holder is None:
            return (
                f"{type(getattr(loader, 'dataset', loader)).__name__} has no state_dict and load_state_dict"
            )
        if self._holder is not loader and loader.num_workers > 0:
            return "the dataset's state is in the loader's worker processes (StatefulDataLoader can save it)"
        return None

    def warnings(self) -> tuple[str, ...]:
        """Return a warning if recovery has to read the epoch again."""
        reason = self.replay_reason
        if not reason and self._is_torchdata and self._root is None:
            dataset = self._loader.dataset
            if isinstance(dataset, IterableDataset):
                reason = f"{type(dataset).__name__} has no state_dict (unless its iterator has one)"
        in_memory = isinstance(self._loader, (list, tuple, range))
        return (REPLAY_COST.format(reason=reason),) if reason and not in_memory else ()

    # ---- iterating ------------------------------------------------------------------------------

    def open(self, epoch: int, snapshot: bytes | None = None) -> Iterator[Any]:
        """Return an iterator from the start of `epoch`, or from a result of `snapshot`."""
        if snapshot is not None:
            self._load(self._holder, snapshot)
        elif epoch == 0 and self._checkpoint is not None:
            self._loader.load_state_dict(copy.deepcopy(self._checkpoint))
        before = self._changed()
        # An iterator that was created early has already drawn its seed from the global generator.
        with torch.random.fork_rng(devices=[], enabled=epoch == 0 and self._started_early):
            iterator = self._iterator = iter(self._loader)
        if snapshot is not None and self._is_torchdata:  # it loads the dataset's state in iter()
            self._note_leftovers(before)
        return iterator

    def close(self) -> None:
        """Abandon the current iterator and stop its worker processes."""
        iterators, self._iterator = [self._iterator], None
        for loader in filter(is_torch_loader, self.components):
            iterators.append(getattr(loader, "_iterator", None))
            loader._iterator = None
        for iterator in iterators:
            if hasattr(iterator, "_shutdown_workers"):
                iterator._shutdown_workers()
        if self._is_torchdata:
            self._loader.next_iter_state, self._loader._initial_iter_for_state_dict = None, False
        self.clear_leftovers()

    # ---- state ----------------------------------------------------------------------------------

    def snapshot(self) -> bytes | None:
        """Return the position within the epoch, or None if it cannot be saved."""
        return None if self.replay_reason else self._save(self._holder)

    def epoch_state(self, epoch: int) -> dict[str, Any]:
        """Return the state that the source carries into `epoch`. Call before `open`."""
        saved = checkpoint = None
        if epoch == 0 and self._checkpoint is not None:
            with contextlib.suppress(ValueError, UsageError):  # a replacement then uses its own
                checkpoint = _pack_state(self._checkpoint)
        # A Hugging Face stream starts over in each iter(), whatever its state_dict says.
        if self._root is not None and not is_hf_stream(self._root):
            with contextlib.suppress(Exception):  # it may have no state before its first iter()
                saved = _pack_state(self._root.state_dict())
        counters = {key: value for key, value in self._changed().items() if type(value) is int}
        return {
            "saved": saved,
            "checkpoint": checkpoint,
            "counters": counters,
            "cleared": [key for key, value in self._changed().items() if value is None],
            "generators": self.generator_state(),
        }

    def load_epoch_state(self, state: Mapping[str, Any]) -> None:
        """Load a result of `epoch_state`."""
        if state["checkpoint"] is not None:
            self._checkpoint = serialization.from_bytes(state["checkpoint"])
        if state["saved"] is not None:
            self._load(self._root, state["saved"])
        for key, value in state["counters"].items():
            if type(self._initial.get(key)) is int:
                self._assign(key, value)
        cleared = state.get("cleared", ())  # releases up to 0.6.0 have stored none
        for key, initial in self._initial.items():
            if key[1] == _LOADED_STATE:
                self._assign(key, None if key in cleared else initial)
        self.load_generator_state(state["generators"])

    def generator_state(self) -> bytes:
        """Return the state of the random generators that the components hold."""
        return generators.capture_each(self.generators)

    def load_generator_state(self, state: bytes) -> None:
        """Load a result of `generator_state`."""
        generators.restore_each(state, self.generators)

    def _save(self, holder: Any) -> bytes | None:
        try:
            return _pack_state(holder.state_dict())
        except Exception as error:  # a plain loop never calls state_dict, so this must not stop training
            self.replay_reason = f"{type(holder).__name__}.state_dict() is unusable ({error})"
            self._log(REPLAY_COST.format(reason=self.replay_reason))
            return None

    def _load(self, holder: Any, saved: bytes) -> None:
        before = self._changed()
        holder.load_state_dict(serialization.from_bytes(saved))
        self._note_leftovers(before)

    # ---- attributes -----------------------------------------------------------------------------
    # Many datasets count epochs in an attribute. Many others keep the offset from load_state_dict in one and never
    # clear it, so that every later epoch of a replacement would start in the middle.

    def varying_attributes(self) -> list[Attribute]:
        """Return the attributes that iteration, and not loading a state, has changed."""
        changed = self._changed()
        return [
            key for key in changed if key not in self._leftovers or self._leftovers[key] is not changed[key]
        ]

    def keep_attributes(self, varying: list[Attribute]) -> None:
        """Exempt the attributes that also changed in the original process from `clear_leftovers`."""
        for key in varying:
            self._leftovers.pop(key, None)

    def clear_leftovers(self) -> None:
        """Reset the attributes that only loading a state has changed."""
        for key, value in self._changed().items():
            if key in self._leftovers and self._leftovers[key] is value:
                self._assign(key, self._initial[key])
        self._leftovers.clear()

    def reset_counters(self) -> None:
        """Reset integer attributes to their initial values."""
        for key, value in self._changed().items():
            if type(value) is int and type(self._initial[key]) is int:
                self._assign(key, self._initial[key])

    def accept_attributes(self) -> None:
        """Make the current integer attributes the initial ones: promotion may have changed a rank among them."""
        self._initial.update({key: value for key, value in self._changed().items() if type(value) is int})

    def _changed(self) -> dict[Attribute, Any]:
        changed = {}
        for (index, name), initial in self._initial.items():
            value = vars(self.components[index]).get(name, initial)
            if value is not initial and not (type(value) is int and value == initial):
                changed[index, name] = value
        return changed

    def _note_leftovers(self, before: dict[Attribute, Any]) -> None:
        changed = self._changed()
        self._leftovers.update({key: value for key, value in changed.items() if before.get(key) is not value})

    def _assign(self, key: Attribute, value: Any) -> None:
        vars(self.components[key[0]])[key[1]] = value


def _pack_state(state: Any) -> bytes:
    saved = serialization.to_bytes(state)
    if len(saved) > MAX_STATE_BYTES:
        raise ValueError(f"{len(saved)} bytes, the limit is {MAX_STATE_BYTES}")
    return saved
