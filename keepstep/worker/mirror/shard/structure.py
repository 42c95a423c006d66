"""Describe a shard's optimizer state without its bulk, and recreate it on a replacement."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from keepstep.worker.mirror.host_copies import HostCopy
from keepstep.worker.mirror.shard.distribution import (
    Distribution,
    distributed,
    distributed_like,
    distribution_of,
)
from keepstep.worker.mirror.shard.shard import Address, Shard, ShardContents, is_bulk, is_simple, local
from keepstep.worker.mirror.shard.subclasses import flattened, unflatten
from keepstep.worker.tensors.tensors import dtype_named, in_memory_order

Description = tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class PendingDescription:
    """A description whose stacks of scalars may still be on a GPU.

    Attributes:
        is_immutable: Whether the script cannot change any of its values, so that it may be encoded later.
    """

    head: Description
    copies: list[HostCopy]
    is_immutable: bool

    @property
    def structure(self) -> object:
        """A value that stays equal while only scalars and other plain values change."""
        state_layout, _, unusual, *_ = self.head
        return state_layout, unusual

    def read(self) -> Description:
        """Return the description, for `expand`."""
        return (*self.head, *(copy.read() for copy in self.copies))


class Describer:
    """Describes the shapes of bulk tensors and all other values, while only elements of tensors change.

    Scalar tensors, such as step counters, are stacked by dtype and device.
    """

    def __init__(self, shard: Shard, contents: ShardContents) -> None:
        rows: list[list[Any]] = []
        values, unusual = [], []
        strides = {}  # by row
        scalars: dict[tuple[torch.dtype, torch.device], dict[int, Tensor]] = defaultdict(dict)  # by row
        for name, states in contents.states.items():
            parameter = shard.tensors[name]
            for owner, state in states.items():
                originals = shard.optimizers[owner].state[parameter]
                if owner in shard.flattened:
                    originals = flattened(originals)
                for key, value in state.items():
                    row = [name, owner, key]
                    if is_bulk(value):
                        row += [str(value.dtype), value.is_cpu, *value.shape]
                        if value.is_contiguous() or in_memory_order(value).is_contiguous():
                            strides[len(rows)] = value.stride()
                    elif isinstance(value, Tensor):
                        scalars[value.dtype, value.device][len(rows)] = value
                    else:
                        values.append(value)
                    rows.append(row)
                    if isinstance(value, Tensor) and not _is_usual(parameter, key, originals[key]):
                        unusual.append((name, owner, key, distribution_of(originals[key])))
        state_layout = {
            "tensors": {name: _state_layout(tensor) for name, tensor in contents.tensors.items()},
            "groups": {
                owner: [names] if owner in shard.owned else shard.groups(owner)
                for owner, names in shard.parameters.items()
            },
            "state": rows,
            "strides": strides,
            "stacks": [
                {"rows": list(by_row), "device": device.type} for (_, device), by_row in scalars.items()
            ],
        }
        # The layout is most of it, and JSON is several times faster than a lossless codec.
        self._head = json.dumps(state_layout).encode(), values, unusual, contents.attributes, contents.shared
        # `stack` would make these views each time. Those of `.data` do not hinder `swap_tensors`.
        self._scalars = [[scalar.data.view(1) for scalar in by_row.values()] for by_row in scalars.values()]
        self._is_immutable = all(map(is_simple, values)) and not any(contents.shared.values())

    def take(self) -> PendingDescription:
        """Copy the scalars as of now, without waiting for a GPU."""
        stacks = [HostCopy(torch.cat(scalars)) for scalars in self._scalars]
        return PendingDescription(self._head, stacks, self._is_immutable)


def expand(description: Description) -> dict[str, Any]:
    """Return a description in the form that `conform`, `install` and `scratch_shard` take."""
    state_layout, values, unusual, attributes, shared, *stacks = description
    described, remaining = json.loads(state_layout), iter(values)
    # The checkpoints of releases up to 0.3.0 have no stacks. Their scalars are among the values.
    for place, stack in zip(described.get("stacks", ()), stacks, strict=True):
        device = "cuda" if place["device"] == "cuda" and torch.cuda.is_available() else "cpu"
        for number, scalar in zip(place["rows"], stack.to(device), strict=True):
            described["state"][number].append(scalar.clone())
    described["state"] = [row if row[3:] else [*row, next(remaining)] for row in described["state"]]
    return {**described, "unusual": unusual, "attributes": attributes, "shared": shared}


def scratch_shard(described: dict[str, Any], like: Shard, device: torch.device) -> Shard:
    """Allocate the described shard as plain tensors. Its optimizers imitate those of the same name in `like`."""
    tensors = {}
    for name, state_layout in described["tensors"].items():
        dtype, *shape = state_layout.split()
        tensors[name] = torch.empty(list(map(int, shape)), dtype=dtype_named(dtype), device=device)
    optimizers, states = {}, dict[int, Any]()
    for owner, groups in described["groups"].items():
        model = like.optimizers[owner]
        optimizer = optimizers[owner] = object.__new__(type(model))
        vars(optimizer).update(vars(model), state=states.setdefault(id(model.state), defaultdict(dict)))
        optimizer.param_groups = [
            {
                **model.param_groups[min(number, len(model.param_groups) - 1)],
                "params": [tensors[n] for n in names],
            }
            for number, names in enumerate(groups)
        ]
    return Shard(optimizers, tensors)


def conform(contents: ShardContents, described: dict[str, Any]) -> None:
    """Give `contents` the described values and state tensors. Tensors that already fit keep their elements.

    Raises:
        ValueError: If the shard has other tensors or optimizers than the described one.
    """
    for name, wanted in described["tensors"].items():
        one = contents.tensors.get(name)
        if (found := "missing" if one is None else _state_layout(one)) != wanted:
            raise ValueError(f"{name} is {wanted} in the mirror but {found} on this worker")
    if missing := sorted(described["attributes"].keys() - contents.attributes.keys()):
        raise ValueError(f"this worker has no optimizer {missing[0]}")
    states: dict[str, dict[str, dict[str, Any]]] = {name: {} for name in contents.tensors}
    strides = described.get("strides", {})  # the checkpoints of releases up to 0.6.0 have none
    for number, (name, owner, key, *form) in enumerate(described["state"]):
        current = contents.states[name].get(owner, {}).get(key)
        stride = strides.get(str(number))
        value = form[0] if len(form) == 1 else _fitted(current, contents.tensors[name], stride, *form)
        states[name].setdefault(owner, {})[key] = value
    contents.states = states
    contents.attributes.update(described["attributes"])
    contents.shared.update(described["shared"])


def install(shard: Shard, contents: ShardContents, described: dict[str, Any]) -> None:
    """Make `contents` the state of the script's optimizers. Existing tensors are written in place."""
    unusual: dict[Address, Distribution] = {(a, b, c): found for a, b, c, found in described["unusual"]}
    for owner, optimizer in shard.optimizers.items():
        vars(optimizer).update(contents.attributes[owner])
        optimizer.state.update(contents.shared[owner])
        for name in shard.parameters[owner]:
            parameter, wanted = shard.tensors[name], contents.states[name].get(owner)
            if not wanted:
                optimizer.state.pop(parameter, None)
                continue
            state = optimizer.state.setdefault(parameter, {})
            current = flattened(state)
            state.clear()  # keep the lost rank's order of keys, which shows in a saved state_dict
            for key, value in wanted.items():
                if isinstance(value, Tensor):
                    usual = distribution_of(parameter) if _is_like(parameter, key, value) else None
                    is_dtensor = isinstance(parameter, DTensor)
                    distribution = unusual.get((name, owner, key), usual) if is_dtensor else None
                    state[key] = _installed(current.get(key), value, parameter, distribution)
                else:
                    state[key] = value
            unflatten(state, parameter)


def _fitted(
    current: Any, parameter: Tensor, stride: list[int] | None, dtype_name: str, on_host: bool, *shape: int
) -> Tensor:
    dtype = dtype_named(dtype_name)
    device = torch.device("cpu") if on_host and not parameter.is_meta else parameter.device
    fits = isinstance(current, Tensor) and (current.shape, current.dtype, current.device) == (
        shape,
        dtype,
        device,
    )
    if fits and stride in (None, list(current.stride())):
        return current
    if stride is None:
        like = parameter if parameter.shape == shape else torch.empty(shape, device="meta")
        fitted = torch.zeros_like(like, dtype=dtype, device=device)
    else:
        fitted = torch.empty_strided(shape, stride, dtype=dtype, device=device).zero_()
    # A tensor that the script has only reshaped or moved has the same fingerprint, and so gets no new base.
    if isinstance(current, Tensor) and (current.numel(), current.dtype) == (fitted.numel(), dtype):
        fitted.copy_(current.reshape(shape))
    return fitted


def _installed(current: Any, value: Tensor, parameter: Any, distribution: Distribution) -> Tensor:
    if isinstance(current, Tensor) and distribution_of(current) == distribution:
        part = local(current)
        if (part.shape, part.dtype, part.device) == (value.shape, value.dtype, value.device):
            if part.data_ptr() != value.data_ptr():
                part.copy_(value)
            return current
    if distribution is not None and distribution == distribution_of(parameter):
        return distributed_like(parameter, value)
    return distributed(value, distribution, parameter)


def _state_layout(tensor: Tensor) -> str:
    return " ".join(map(str, (tensor.dtype, *tensor.shape)))


def _is_like(parameter: Tensor, key: str, part: Tensor) -> bool:
    """Return whether state is assumed to be distributed like its parameter. `part` is its local part."""
    return isinstance(parameter, DTensor) and key != "step" and part.shape == parameter._local_tensor.shape


def _is_usual(parameter: Any, key: str, state: Tensor) -> bool:
    if not isinstance(state, DTensor):
        return not _is_like(parameter, key, state)
    return _is_like(parameter, key, state._local_tensor) and (
        (state.placements, state.shape) == (parameter.placements, parameter.shape)
    )
