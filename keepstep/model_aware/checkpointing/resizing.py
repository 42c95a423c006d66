"""Derive a rank's part from a checkpoint of another world size.

A rank whose number existed keeps its own per-rank state. A new rank compares what its setup code built with what
that of the others built: a value that started equal and stayed equal is meant to be shared, like a generator that
makes the same choice on all ranks. docs/reference/model-aware/resized-state.md lists the rules.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import hashlib
import json
import random
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.data import DataLoader, IterableDataset, Sampler

from keepstep.checkpoint.reader import PartReader
from keepstep.core.replicas.comparison import list_names
from keepstep.core.text import counted
from keepstep.errors import ProtectionError, UsageError
from keepstep.exit_codes import EXIT_PEER_LOST
from keepstep.model_aware.checkpointing.resharding import TensorResharder
from keepstep.model_aware.checkpointing.saved_state import (
    RECORD_BLOB,
    RECORD_LOST,
    VALUES_BLOB,
    SavedRankState,
)
from keepstep.model_aware.loaders.base import DataCursor
from keepstep.model_aware.session import ModelAwareSession
from keepstep.model_aware.state import stateful
from keepstep.model_aware.state.diverged import DIVERGED
from keepstep.model_aware.state.gradients import SUFFIX
from keepstep.model_aware.state.modes import ExtraState
from keepstep.model_aware.state.recorder import decode_record, encode_record
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.tensors import generators, rng, serialization
from keepstep.worker.tensors.wrappers import find_wrappers, with_wrappers

NO_LOADER = (
    "run.steps() has no loader, so the script itself must choose data that neither repeats nor skips samples "
    "at the new world size"
)


def why_not_resizable(protected: Protected, cursor: DataCursor | None) -> str | None:
    """Return why this script cannot change its world size, as far as one rank can tell without a checkpoint."""
    for name, value in (protected.others | protected.per_rank).items():
        if isinstance(value, DataLoader | IterableDataset | Sampler):
            return f"the registered object {name} holds a data position, which belongs to one world size"
        tensors = value.parameters() if isinstance(value, nn.Module) else [value]
        is_trained = any(isinstance(tensor, Tensor) and tensor.requires_grad for tensor in tensors)
        if name in protected.per_rank and (is_trained or isinstance(value, Optimizer)):
            return f"the per-rank object {name} holds trained state, which belongs to one world size"
    return None if cursor is None else cursor.why_not_resizable()


class _SavedRank:
    """A saved rank's state other than its tensors.

    Attributes:
        sections: The dicts that hold its generators and registered values. Changes to them reach `blobs`.
    """

    def __init__(self, reader: PartReader) -> None:
        self.state = SavedRankState.from_bytes(reader.blob(VALUES_BLOB))
        if payload := reader.blob(RECORD_BLOB):
            self.record = decode_record(payload)
        else:
            self.record = dict(zip(("cursor", "closed", "rng"), self.state.position, strict=True))
            self.record |= {"buffers": {}, "per_rank": {}, "flags": 0, "annex": b"", "omitted": RECORD_LOST}
        reader.release()
        self.diverged = self.record["per_rank"].get(DIVERGED, {"tensors": {}, "objects": {}})
        captured = (self.record["cursor"] or {}).get("generators")
        in_loader = serialization.from_bytes(captured) if captured and isinstance(captured, bytes) else ()
        self.sections: dict[str, dict[str, Any]] = {
            "rng": self.record["rng"],
            "loader": {str(at): state for at, state in enumerate(in_loader)},
            "per_rank": self.record["per_rank"],
            "others": self.state.values["others"],
        }

    def blobs(self) -> dict[str, bytes]:
        body = dict(self.record)
        if in_loader := list(self.sections["loader"].values()):
            body["cursor"]["generators"] = serialization.to_bytes(in_loader)
        states, flags, extras = rng.Packer().pack(body.pop("rng")), body.pop("flags"), body.pop("annex")
        record = encode_record((serialization.to_bytes(body), states), flags, extras)
        return {VALUES_BLOB: self.state.to_bytes(), RECORD_BLOB: record}


class ResizedPart:
    """The part that this rank would have saved at the present world size. `load_part` reads it like a stored one.

    Every rank reads the index and the values of all parts, but only the data files that overlap its shards.

    Args:
        reader: This rank's stored part, or the highest rank's if this rank is new.

    Attributes:
        warnings: To log once the part is loaded.

    Raises:
        UsageError: With the name of state that cannot be divided among the ranks.
        CheckpointError, WireError: If a part is damaged.
    """

    def __init__(self, reader: PartReader, session: ModelAwareSession, cursor: DataCursor | None) -> None:
        assert session.rank is not None
        if problem := why_not_resizable(session.protected, cursor):
            raise UsageError(problem)
        self._reader, self._session, self._rank = reader, session, session.rank
        self.step, self._saved_ranks = reader.step, reader.manifest.world_size
        self.warnings = [NO_LOADER] if cursor is None and self._rank == 0 else []
        self._objects = _own_objects(session.protected, cursor)
        self._setups = self._exchange_setups() if session.world_size > self._saved_ranks else {}
        self._resharder = TensorResharder(session.protected)
        self._own = own = _SavedRank(reader)
        self._digests: dict[int, dict[str, str]] = {}
        self._read_parts()
        self.specs, self._replaced = self._resharder.finish(), set(self._resharder.sharded)
        if self._rank >= self._saved_ranks:
            self._start_new_rank()
        dropped = {name + SUFFIX for name in own.state.shardings}
        own.state = dataclasses.replace(
            own.state,
            gradients=own.state.gradients and [name for name in own.state.gradients if name not in dropped],
            state_tensors=list(self._resharder.state_tensors.values()),
            replica=own.state.replica and own.state.replica | {"replaced": sorted(self._replaced)},
            buckets={},  # DDP chooses them anew, as after a restart without Keepstep
        )
        self._blobs = own.blobs()

    def blob(self, name: str) -> bytes:
        return self._blobs[name]

    def position(self, name: str) -> None:
        """Return no position to compare, because each tensor is cut to fit."""

    def blocks(self) -> Iterator[tuple[str, tuple[slice, ...], Tensor]]:
        return self._resharder.blocks()

    def _read_parts(self) -> None:
        own, first = self._own, self._reader.rank
        diverged, differing, recorded, dropped = set[str](), set[str](), set[str](), set[str]()
        for rank in sorted(range(self._saved_ranks), key=lambda rank: rank != first):
            reader = self._reader if rank == first else self._reader.part_of(rank)
            saved = own if rank == first else _SavedRank(reader)
            self._resharder.add(reader, saved.state)
            # With ZeRO, a parameter may have had another owner.
            own.state.values["state"] = saved.state.values["state"] | own.state.values["state"]
            own.state.inexact.extend(set(saved.state.inexact).difference(own.state.inexact))
            self._digests[rank] = _digests(saved.sections)
            diverged.update(saved.diverged["tensors"])
            differing.update(saved.diverged["objects"])
            recorded.update(saved.record["buffers"])
            if rank >= self._session.world_size:
                dropped.update(saved.record["per_rank"].keys() - {DIVERGED})
        for name in sorted(diverged):  # a part that a replica wrote has them only in its record
            self._resharder.note_difference(name)
        for name in own.sections["others"]:
            if len({digests.get(f"others/{name}") for digests in self._digests.values()}) > 1:
                differing.add(name)
        differing |= self._resharder.differing - recorded
        if self._rank == 0 and (names := self._without_generators(differing)):
            self.warnings.append(
                f"{names} differs between the saved ranks: each rank keeps its own value, and new ranks take "
                f"that of rank {self._saved_ranks - 1}"
            )
        if self._rank == 0 and (names := self._without_generators(dropped)):
            removed = counted(self._saved_ranks - self._session.world_size, "removed rank")
            self.warnings.append(f"the per-rank state of {removed} is dropped: {names}")

    def _without_generators(self, names: set[str]) -> str:
        registered = self._objects["others"] | self._objects["per_rank"]
        return list_names(sorted(name for name in names if not generators.is_generator(registered.get(name))))

    # ---- new ranks ------------------------------------------------------------------------------

    def _exchange_setups(self) -> dict[int, dict[str, str]]:
        """Publish digests of what the setup code built. A new rank waits for those of the ranks that existed."""
        store, timeout_s = self._session.store, self._session.checkpoints.timeout_s
        assert store is not None
        states = {
            section: {name: stateful.view(value) for name, value in objects.items()}
            for section, objects in self._objects.items()
        }
        setups = {self._rank: _digests(states)}
        try:
            if self._rank < self._saved_ranks:
                store.set(f"resize/setup/{self._rank}", json.dumps(setups[self._rank]).encode())
            else:
                gathered = store.gather("resize/setup/", self._saved_ranks, timeout_s)
                setups.update(enumerate(map(json.loads, gathered)))
        except (ProtectionError, TimeoutError) as error:
            self._session.terminate(f"cannot compare the ranks' setups: {error}", status=EXIT_PEER_LOST)
        return setups

    def _start_new_rank(self) -> None:
        """Replace the generators and per-rank objects of the highest saved rank with this rank's."""
        own, copied, fresh = self._own, set[str](), set[str]()
        own.record["assigned"] = {}
        for name in own.record["per_rank"].keys() - {DIVERGED, *self._objects["per_rank"]}:
            del own.record["per_rank"][name]
        saved_rank = functools.cache(lambda rank: _SavedRank(self._reader.part_of(rank)))
        for section, objects in self._objects.items():
            states = own.sections[section]
            for name, value in objects.items():
                if name in states and _is_part_of_model(value):
                    continue
                key = f"{section}/{name}"
                setup = self._setups[self._rank][key]
                alike = [rank for rank in range(self._saved_ranks) if self._setups[rank].get(key) == setup]
                digests = {self._digests[rank].get(key) for rank in alike}
                is_agreed = len(digests) == 1 and None not in digests
                if key == "rng/cuda":  # the dropout of cuDNN's RNNs goes with the generator that seeds it
                    source = saved_rank(alike[0]).sections[section] if is_agreed else {}
                    kept = {part: source[part] for part in rng.RNN_PARTS if part in source}
                    for part in rng.RNN_PARTS:
                        states.pop(part, None)
                    states.update(kept)
                if is_agreed:
                    states[name] = saved_rank(alike[0]).sections[section][name]
                    copied.update([name] if section == "per_rank" else [])
                elif generators.is_generator(value):
                    # New ranks that are seeded alike stay alike, unless such ranks are known to drift apart.
                    states[name] = _reseeded(value, self.step + (self._rank << 20 if alike else 0))
                else:
                    states[name] = stateful.snapshot(value)
                    fresh.add(name)
                if section == "others":
                    own.diverged["objects"].pop(name, None)
                    self._replaced.add(name)
        if names := self._without_generators(fresh):
            self.warnings.append(f"this rank is new, and starts with the script's initial value of {names}")
        if names := self._without_generators(copied):
            self.warnings.append(f"this rank is new, and copies {names}, in which the saved ranks agree")


def _own_objects(protected: Protected, cursor: DataCursor | None) -> dict[str, dict[str, Any]]:
    """Return this rank's generators and per-rank objects, named as in `_SavedRank.sections`."""
    defaults = generators.host_generators()
    if torch.cuda.is_initialized():
        defaults["cuda"] = torch.cuda.default_generators[torch.cuda.current_device()]
    return {
        "rng": defaults,
        "loader": {str(at): value for at, value in enumerate(() if cursor is None else cursor.generators)},
        "per_rank": dict(protected.per_rank),
        "others": {name: value for name, value in protected.others.items() if generators.is_generator(value)},
    }


def _is_part_of_model(value: Any) -> bool:
    """Return whether a new rank copies `value` like a buffer. A DDP hook's state decides its collectives."""
    wrappers = (
        found for found in find_wrappers(with_wrappers()) if isinstance(found, DistributedDataParallel)
    )
    return isinstance(value, ExtraState) or any(
        value is state for ddp in wrappers for _, state in ddp._comm_hooks
    )


def _digests(sections: Mapping[str, Mapping[str, Any]]) -> dict[str, str]:
    return {
        f"{section}/{name}": hashlib.blake2b(serialization.to_comparable(state), digest_size=16).hexdigest()
        for section, states in sections.items()
        for name, state in states.items()
    }


def _reseeded(generator: Any, salt: int) -> Any:
    """Return the state of a new sequence: the generator's own would repeat the first steps of an earlier rank."""
    if isinstance(generator, torch.Generator):
        seed = random.Random(f"{generator.initial_seed()} {salt}").getrandbits(63)
        return torch.Generator(generator.device).manual_seed(seed).get_state()
    other = copy.deepcopy(generator)
    seed = random.Random(f"{other.random()} {salt}").getrandbits(32)
    if isinstance(other, random.Random):
        return random.Random(seed).getstate()
    bits = other.bit_generator if hasattr(other, "bit_generator") else other._bit_generator
    return generators.state_of(type(other)(type(bits)(seed)))
