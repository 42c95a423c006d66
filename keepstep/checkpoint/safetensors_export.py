"""Write a checkpoint's whole tensors as safetensors files.

The `safetensors` package needs all tensors of a file in memory. Here each shard goes straight to its place in the
output, so only one of the checkpoint's data files is in memory at a time.
"""

from __future__ import annotations

import ctypes
import itertools
import json
import math
import struct
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, NamedTuple
from urllib.parse import quote

import torch

from keepstep.checkpoint import data_files, layout
from keepstep.checkpoint.export import NOTES, Export, ExportNotes, Shape
from keepstep.checkpoint.manifest import MODEL_AWARE, CheckpointError, read_manifest, read_verified
from keepstep.checkpoint.pieces import KeyPath

_DTYPES = {
    "bool": "BOOL",
    "bfloat16": "BF16",
    "complex64": "C64",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    **{f"float{bits}": f"F{bits}" for bits in (16, 32, 64)},
    **{f"{kind}{bits}": f"{kind[0].upper()}{bits}" for kind in ("int", "uint") for bits in (8, 16, 32, 64)},
}

# By the key under which a file's metadata lists all such tensors.
_WARNINGS = {
    "left_out": "are left out, because a shard is missing or has an unknown layout",
    "empty": "are empty, as are parameters that a library keeps in flat shards",
    "differing": "differ between ranks, and may be shards or other pipeline stages: the rank_N files have the other values",
    "unnamed": "are parameters of an optimizer that were found in no model, and may be flat shards",
    "behind": "may be one update behind: the checkpoint precedes their optimizer.step() of that iteration",
    "ahead": "may be one update newer than the others in their files: they were read after a failure",
}


class _ShardCopy(NamedTuple):
    """Tensor `item` of a data file lies at `offsets` in a tensor of `size`, which begins at byte `start` of `output`."""

    item: int
    output: str
    start: int
    size: Shape
    offsets: Shape


class SafetensorsExport:
    """The plan of an export, with one file for each model, optimizer or registered tensor.

    Attributes:
        sizes: The tensor bytes in each file, by name.
        warnings: Why the files may not hold a whole model.

    Raises:
        CheckpointError: From any method, if the checkpoint is damaged or cannot be exported.
    """

    def __init__(self, path: Path, *, with_optimizers: bool) -> None:
        self._path, self._manifest = path, read_manifest(path)
        self._copies: defaultdict[str, list[_ShardCopy]] = defaultdict(list)
        self._headers: defaultdict[str, dict[str, object]] = defaultdict(dict)
        self.sizes: defaultdict[str, int] = defaultdict(int)
        self.warnings: list[str] = []
        index, notes = self._read_parts()
        absent = set(notes.absent)
        wanted = {key for key in (*index.paths, *absent) if with_optimizers or not _is_optimizer_state(key)}
        differing, empty = set(), set()
        # Wider elements come first, so that every tensor is aligned.
        for key, whole, chunks in sorted(index.named(), key=lambda entry: -_element_bytes(entry[1].dtype)):
            prefix = () if key in index.paths else key[:1]
            if (key := key[len(prefix) :]) not in wanted:
                continue
            if prefix:
                differing.add(key)
            if not math.prod(whole.size):
                empty.add(key)
            output = _file_name(".".join((*prefix, key[0])))
            start = self._reserve(output, ".".join(key[1:] or key), whole.dtype, whole.size)
            for offsets, chunk in chunks.items():
                self._copies[chunk.file].append(_ShardCopy(chunk.item, output, start, whole.size, offsets))
        if not any(self.sizes.values()):
            advice = "export an earlier checkpoint, or resume the job and let the script save its model"
            raise CheckpointError("; ".join([*self.warnings, f"{path} has no whole tensors: {advice}"]))
        found: dict[str, set[KeyPath]] = {
            "left_out": wanted & (index.incomplete() | absent.difference(index.paths)),
            "empty": empty,
            "differing": differing,
            "unnamed": {key for key in wanted if len(key) == 3 and key[1] == "params"},
            "behind": set(notes.behind),
            "ahead": set(notes.ahead),
        }
        self._metadata = {"format": "pt", "step": str(self._manifest.step)}
        for kind, keys in found.items():
            if names := sorted(map(".".join, keys)):
                self._metadata[kind] = json.dumps(names)
                self.warnings.append(f"{len(names):,} of the tensors, such as {names[0]}, {_WARNINGS[kind]}")
        self._account_for_variables(notes, {key[0] for key in found["left_out"]})

    def _account_for_variables(self, notes: ExportNotes, incomplete: set[str]) -> None:
        """Name each holder of weights that is missing or may be out of date."""
        for name in sorted(incomplete):
            extent = "partly " if _file_name(name) in self.sizes else ""
            self.warnings.append(f"{name} is {extent}left out")
        if names := sorted({name for name in notes.secondary if _file_name(name) in self.sizes}):
            self._metadata["secondary"] = json.dumps(names)
            self.warnings.append(
                f"{', '.join(names)} may be one update behind the model: the checkpoint precedes the code after "
                "optimizer.step()"
            )
        if names := sorted({name for name in notes.unexported if _file_name(name) not in self.sizes}):
            self._metadata["unexported"] = json.dumps(names)
            advice = "resume the job, and let the script save them"
            if self._manifest.mode == MODEL_AWARE:
                advice = "if training changes them, pass them to run.protect() as modules, outside per_rank"
            self.warnings.append(f"the weights in {', '.join(names)} are not exported: {advice}")
        if not notes.is_search_complete:
            self.warnings.append(
                "weights that no optimizer updates, such as averages, may be missing: the job could not search all "
                "of the script's variables, or ran an earlier release"
            )

    def _read_parts(self) -> tuple[Export, ExportNotes]:
        """Return the ranks' tensors, and their joined notes. Warns of their problems."""
        index, joined = Export(), ExportNotes()
        absent, behind = set[KeyPath](), set[KeyPath]()
        problems: defaultdict[str, list[int]] = defaultdict(list)
        for rank in range(self._manifest.world_size):
            part = json.loads(read_verified(self._path, layout.index_file(rank), self._manifest.files))
            index.add(rank, part["tensors"].values())
            notes = part["info"].get(NOTES, {})
            absent.update(map(tuple, notes.get("absent", ())))
            behind.update(map(tuple, notes.get("behind", ())))
            joined.ahead += map(tuple, notes.get("ahead", ()))
            joined.secondary += notes.get("secondary", ())
            joined.unexported += notes.get("unexported", ())
            joined.is_search_complete &= notes.get("is_search_complete", False)
            if notes.get("problem"):
                problems[notes["problem"]].append(rank)
            elif (not notes or self._manifest.mode == MODEL_AWARE) and not any(
                entry["paths"] for entry in part["tensors"].values()
            ):
                problems["they were saved without names"].append(rank)
        for problem, (rank, *others) in problems.items():
            more = f" and {len(others):,} more" if others else ""
            self.warnings.append(f"tensors of rank {rank}{more} are missing: {problem}")
        return index, replace(joined, absent=list(absent), behind=list(behind))

    def _reserve(self, output: str, name: str, dtype: str, size: Shape) -> int:
        if dtype not in _DTYPES:
            raise CheckpointError(
                f"safetensors cannot hold {name} ({dtype}): use torch.distributed.checkpoint"
            )
        start = self.sizes[output]
        end = self.sizes[output] = start + math.prod(size) * _element_bytes(dtype)
        self._headers[output][name] = {"dtype": _DTYPES[dtype], "shape": size, "data_offsets": (start, end)}
        return start

    def write(self, folder: Path, advance: Callable[[int], None]) -> None:
        """Write the files durably into an empty folder. `advance` gets the tensor bytes. Raises OSError."""
        header_bytes = {}
        for output, tensors in self._headers.items():
            header = json.dumps({"__metadata__": self._metadata, **tensors}).encode()
            header += b" " * (-len(header) % 8)
            header_bytes[output] = (folder / output).write_bytes(struct.pack("<Q", len(header)) + header)
        for name, copies in self._copies.items():
            data = read_verified(self._path, name, self._manifest.files)
            table = data_files.table_of(data)
            for copy in copies:
                shard = data_files.decode_tensor(data, table[copy.item]).contiguous()
                with open(folder / copy.output, "r+b") as file:
                    _write_shard(file, header_bytes[copy.output], shard, copy)
                advance(shard.nbytes)
        for output in self._headers:
            layout.sync(folder / output)


def can_hold(dtype: torch.dtype) -> bool:
    """Return whether safetensors has this type of elements."""
    return str(dtype).removeprefix("torch.") in _DTYPES


def _file_name(key: str) -> str:
    return quote(key, safe="") + ".safetensors"


def _write_shard(file: BinaryIO, header_bytes: int, shard: torch.Tensor, copy: _ShardCopy) -> None:
    """Write each run of elements that is also contiguous in the whole tensor."""
    if not shard.nbytes:
        return
    memory = memoryview((ctypes.c_char * shard.nbytes).from_address(shard.data_ptr()))
    strides = [math.prod(copy.size[dim + 1 :]) * shard.itemsize for dim in range(shard.ndim)]
    split = max((dim for dim in range(shard.ndim) if shard.shape[dim] != copy.size[dim]), default=0)
    run_bytes = math.prod(shard.shape[split:]) * shard.itemsize
    origin = header_bytes + copy.start + sum(map(int.__mul__, copy.offsets, strides))
    for number, position in enumerate(itertools.product(*map(range, shard.shape[:split]))):
        file.seek(origin + sum(map(int.__mul__, position, strides)))
        file.write(memory[number * run_bytes : (number + 1) * run_bytes])


def _is_optimizer_state(key: KeyPath) -> bool:
    return len(key) > 2 and key[1] == "state"


def _element_bytes(dtype: str) -> int:
    return int(getattr(torch, dtype, torch.uint8).itemsize)
