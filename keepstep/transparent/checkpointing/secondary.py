"""Name the weights that training changes outside the optimizers' models, such as averages and target networks."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator, Sequence
from types import FrameType
from typing import Any

from torch import Tensor, nn

from keepstep.checkpoint.export import ExportNotes
from keepstep.checkpoint.names import module_paths, own_tensors
from keepstep.checkpoint.safetensors_export import can_hold
from keepstep.checkpoint.weight_search import WeightSearch
from keepstep.transparent.checkpointing.models import Models, NamedTensor, named_weights
from keepstep.transparent.checkpointing.storage_history import StorageHistory, storage_id
from keepstep.transparent.process import cpython

_RESERVED_NAME = re.compile(r"(model|optimizer)(_\d+)?|rank_\d+")


def secondary_weights(
    models: Models, named: Sequence[NamedTensor], history: StorageHistory, notes: ExportNotes
) -> list[NamedTensor]:
    """Return their tensors under the paths of their variables, and complete `notes`. Any thread. Never raises.

    Args:
        named: The result of `models.names`.
    """
    found: list[NamedTensor] = []
    try:
        search = WeightSearch()
        training = threading.main_thread()
        assert training.ident is not None
        search.search_thread(training.ident, _variables if _may_script_run() else _own_variables)
        notes.is_search_complete = search.is_complete
        roots = models.roots()
        found += _of_modules(search, roots, named, history, notes)
        found += _of_collections(search, roots, [*named, *found], history)
    except Exception:  # a checkpoint can be resumed without the tensors' names, and an export warns
        notes.is_search_complete = False
    notes.secondary = sorted({entry.paths[0][0] for entry in found})
    # A block of a flat shard is a new view each time, but `contents.split` tells shared tensors by their identity.
    blocks = {_block_id(entry): entry.tensor for entry in named if entry.position}
    exportable = []
    for entry in found:
        # A restore takes a storage's bytes from its named tensors, so their values must be those bytes.
        if (
            nn.parameter.is_lazy(entry.tensor)
            or not can_hold(entry.tensor.dtype)
            or entry.tensor.is_conj()
            or entry.tensor.is_neg()
        ):
            notes.absent += entry.paths
            continue
        tensor = blocks.get(_block_id(entry), entry.tensor) if entry.position else entry.tensor
        exportable.append(NamedTensor(tensor, entry.paths, entry.position, is_secondary=True))
    return exportable


def _may_script_run() -> bool:
    """Return whether the script may run during the search, as it does in an emergency save."""
    return threading.current_thread() is not threading.main_thread()


def _block_id(entry: NamedTensor) -> object:
    return entry.tensor.data_ptr(), entry.tensor.shape, entry.position


def _of_modules(
    search: WeightSearch,
    roots: Sequence[nn.Module],
    named: Sequence[NamedTensor],
    history: StorageHistory,
    notes: ExportNotes,
) -> Iterator[NamedTensor]:
    in_models = {id(part) for root in roots for part in root.modules()}
    exported = {storage_id(entry.tensor) for entry in named if entry.paths[0][0].startswith("model")}
    for path, module in search.modules.items():
        name = _key(path)
        missing = ExportNotes()
        try:
            if not any(own_tensors(part) for part in module.modules() if id(part) not in in_models):
                continue
            entries = named_weights(name, module, missing)
        except Exception:  # a library shards it in an unknown way
            notes.unexported.append(name)
            continue
        own = (entry.tensor for entry in entries if storage_id(entry.tensor) not in exported)
        if any(map(history.may_have_changed, own)):
            notes.absent += missing.absent
            yield from entries
        elif missing.absent and not entries:  # nothing tells whether it changes
            notes.absent += missing.absent


def _of_collections(
    search: WeightSearch, roots: Sequence[nn.Module], named: Sequence[NamedTensor], history: StorageHistory
) -> Iterator[NamedTensor]:
    """Yield the copies of weights. Lists of the weights themselves, their gradients or their state are none."""
    weights = [tensor for root in roots for _, tensor in module_paths("", root)]
    weights += [entry.tensor for entry in named if entry.paths[0][1] == "params"]
    originals = [*weights, *(entry.tensor for entry in named)]
    known = set(map(storage_id, originals))
    # PyTorch releases the GIL while it frees a gradient, and `.grad` points at the dying tensor until then.
    # So reading `.grad` beside a script that calls `zero_grad()` corrupts the heap.
    if not _may_script_run():
        gradients = [tensor.grad for tensor in originals if tensor.is_leaf and tensor.grad is not None]
        known.update(map(storage_id, gradients))

    def is_new(tensor: Tensor) -> bool:
        return (
            storage_id(tensor) not in known
            and not history.belongs_to_optimizer(tensor)
            and not history.is_gradient(tensor)
        )

    for path, tensors in search.copies_of(weights).items():
        if any(is_new(tensor) and history.may_have_changed(tensor) for tensor in tensors.values()):
            known.update(map(storage_id, tensors.values()))
            yield from (NamedTensor(tensor, [(_key(path), key)]) for key, tensor in tensors.items())


def _key(path: str) -> str:
    return f"{path}_" if _RESERVED_NAME.fullmatch(path) else path.lstrip(".")


def _own_variables(frame: FrameType) -> dict[str, Any]:
    """Read a frame of the calling thread. `f_locals` would keep the variables' values alive."""
    code = frame.f_code
    names = [*dict.fromkeys((*code.co_varnames, *code.co_cellvars)), *code.co_freevars]
    return dict(zip(names, cpython.read_slots(frame, len(names)), strict=True))


def _variables(frame: FrameType) -> dict[str, Any]:
    """Read a frame of another thread, whose slots are not safe to read. Only a worker's last save does this."""
    return dict(frame.f_locals)
