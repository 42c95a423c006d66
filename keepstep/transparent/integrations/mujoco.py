"""Captures MuJoCo's models and simulation data, and restores them in place so that their views stay valid.

The pickle of an `MjData` would not do: it has its own copy of the model, and lacks fields such as the number of
active limits. The rules therefore copy the C structs and their buffers, as `mj_copyData` and `mj_copyModel` do.
"""

from __future__ import annotations

import ctypes
import functools
import importlib
import sys
import weakref
from array import array
from collections.abc import Iterable, Sequence
from itertools import chain, repeat
from typing import Any, NamedTuple

from keepstep.patching.declarations import Integration
from keepstep.transparent.snapshot.kinds.base import Scope
from keepstep.transparent.snapshot.rules import SnapshotRule, UncopyableError, register_rule
from keepstep.transparent.snapshot.views.buffers import window

_WORD = 8
_DATA_CHUNK_BYTES = 32 << 10
_MODEL_CHUNK_BYTES = 128 << 10
# Drills do not compare what Keepstep's scopes hold. This one has timers, addresses and uninitialized padding.
_RAW_SCOPE = "keepstep.mujoco"

_Chunks = tuple[bytes, ...]


class _StructLayout(NamedTuple):
    """`mjModel` and `mjData` have plain values, and then pointers, of which the first is to their buffer."""

    value_bytes: int
    pointer_count: int


class _CapturedModel(NamedTuple):
    memory: _Chunks
    pickled: _Chunks


@functools.cache
def _layout(struct: str) -> _StructLayout | None:
    """Compute a struct's layout from MuJoCo's description of it. Older releases have none."""
    try:
        structs = importlib.import_module("mujoco.introspect.structs").STRUCTS
        fields = structs[struct].fields
        first = [field.name for field in fields].index("buffer")
        is_pointer = [type(field.type).__name__ == "PointerType" for field in fields[first:]]
        values = _c_struct(fields[:first], structs)
        return _StructLayout(ctypes.sizeof(values), [*is_pointer, False].index(False))
    except (ImportError, AttributeError, KeyError, ValueError):
        return None


def _c_struct(fields: Iterable[Any], structs: Any) -> Any:
    members = [(field.name, _c_type(field.type, structs)) for field in fields]
    return type("Struct", (ctypes.Structure,), {"_fields_": members})


def _c_type(described: Any, structs: Any) -> Any:
    if hasattr(described, "extents"):
        return functools.reduce(
            lambda item, count: item * count, described.extents, _c_type(described.inner_type, structs)
        )
    if hasattr(described, "fields"):
        return _c_struct(described.fields, structs)
    if described.name in structs:
        return _c_struct(structs[described.name].fields, structs)
    return {
        **dict.fromkeys(("mjtBool", "mjtByte"), ctypes.c_int8),
        **dict.fromkeys(("int", "float"), ctypes.c_int32),
        **dict.fromkeys(("mjtNum", "mjtSize", "size_t", "uintptr_t"), ctypes.c_int64),
    }[described.name]


def _memory(block: range) -> memoryview:
    return memoryview(window(block.start, None)).cast("B")[: len(block)]


def _chunks(parts: Iterable[memoryview], chunk_bytes: int, earlier: Sequence[bytes]) -> _Chunks:
    """Copy memory. An unchanged chunk stays the same object, which a snapshot neither hashes nor stores again."""
    pieces = (part[at : at + chunk_bytes] for part in parts for at in range(0, len(part), chunk_bytes))
    return tuple(
        old if len(old) == len(piece) and old.startswith(piece) else bytes(piece)
        for piece, old in zip(pieces, chain(earlier, repeat(b"")), strict=False)
    )


class _Structs(SnapshotRule):
    """The parts that the two rules share. With an unknown layout an object is pickled, and its views are reported."""

    has_memory = True
    struct: str
    sample_array: str  # one that is never empty

    def applies(self, obj: Any) -> bool:
        if _layout(self.struct) is None:
            return False
        sample = getattr(obj, self.sample_array).__array_interface__["data"][0]
        return sample in self.memory_blocks(obj)[1]

    def memory_blocks(self, obj: Any) -> list[range]:
        pointers = self._pointers(obj)
        return [
            range(obj._address, ctypes.addressof(pointers)),
            range(pointers[0], pointers[0] + obj.nbuffer),
        ]

    def _pointers(self, obj: Any) -> Any:
        layout = _layout(self.struct)
        assert layout is not None
        return (ctypes.c_size_t * layout.pointer_count).from_address(obj._address + layout.value_bytes)


class _Models(_Structs):
    """The state is the model's pickle, which is made again when its memory has changed."""

    struct = "mjModel"
    sample_array = "body_mass"

    def __init__(self) -> None:
        self._captured: weakref.WeakKeyDictionary[Any, _CapturedModel] = weakref.WeakKeyDictionary()
        self._latest = _CapturedModel((), ())  # the environments of a rank mostly have equal models

    def capture(self, obj: Any) -> object:
        captured = self._captured.get(obj, self._latest)
        memory = _chunks(map(_memory, self.memory_blocks(obj)), _MODEL_CHUNK_BYTES, captured.memory)
        if memory != captured.memory:
            pickled = _chunks([memoryview(obj.__getstate__())], _MODEL_CHUNK_BYTES, captured.pickled)
            captured = _CapturedModel(memory, pickled)
        self._captured[obj] = self._latest = captured
        return captured.pickled

    def create(self, cls: Any, state: Any, existing: Any) -> object:
        model = cls.__new__(cls)
        model.__setstate__(b"".join(state))
        if existing is None or _structure(existing) != _structure(model):
            return model
        for target, source in zip(self.memory_blocks(existing), self.memory_blocks(model), strict=True):
            _memory(target)[:] = _memory(source)
        return existing


def _structure(model: Any) -> list[Any]:
    """Return what the Python bindings have derived their arrays and their lookup by name from."""
    offsets = [getattr(model, name).tobytes() for name in ("jnt_qposadr", "sensor_adr")]
    return [model._sizes.tobytes(), model.narena, model.names, *offsets]


class _Data(_Structs):
    """The state is the model, the inputs of the next simulation step for drills to compare, and the raw memory."""

    struct = "mjData"
    sample_array = "xpos"

    def __init__(self) -> None:
        self._captured: weakref.WeakKeyDictionary[Any, _Chunks] = weakref.WeakKeyDictionary()
        self._latest: _Chunks = ()  # most of the solver's statistics are zeros

    def memory_blocks(self, obj: Any) -> list[range]:
        arena = self._pointers(obj)[1]
        return [*super().memory_blocks(obj), range(arena, arena + obj.narena)]

    def capture(self, obj: Any) -> object:
        if obj.pstack and not obj.threadpool:
            raise UncopyableError(
                "another thread is stepping this MuJoCo simulation", "Wait for it before optimizer.step()."
            )
        values, buffer, arena = self.memory_blocks(obj)
        used = map(_memory, (values, buffer, arena[: obj.parena]))
        chunks = _chunks(used, _DATA_CHUNK_BYTES, self._captured.get(obj, self._latest))
        self._captured[obj] = self._latest = chunks
        raw = {
            "version": sys.modules["mujoco"].mj_versionString(),
            "pointers": bytes(self._pointers(obj)),
            "threadpool": obj.threadpool,
            "memory": chunks,
        }
        inputs = b"".join(part.tobytes() for part in (obj.qpos, obj.qvel, obj.act, obj.ctrl))
        return obj.model, inputs, Scope(_RAW_SCOPE, raw)

    def create(self, cls: Any, state: Any, existing: Any) -> object:
        model = state[0]
        if existing is not None and existing.model is model:
            return existing
        data = cls.__new__(cls)
        sys.modules["mujoco"].MjData.__init__(data, model)
        return data

    def restore(self, obj: Any, state: Any) -> None:
        raw = state[2].values
        if raw["version"] != sys.modules["mujoco"].mj_versionString():
            raise ValueError(f"it was saved by MuJoCo {raw['version']}. Install that release")
        content = b"".join(raw["memory"])
        # The thread pool and the plugins' objects belong to the process. A plugin's state is in `plugin_state`.
        plugin_data = obj.plugin_data.copy()
        if raw["threadpool"]:
            theirs, ours = (
                pool.to_bytes(_WORD, sys.byteorder) for pool in (raw["threadpool"], obj.threadpool)
            )
            content = content.replace(theirs, ours, 1)
        for block in self.memory_blocks(obj):
            _memory(block)[: len(content)] = content[: len(block)]
            content = content[len(block) :]
        obj.plugin_data[:] = plugin_data
        pointers = self._pointers(obj)
        saved = array("Q", raw["pointers"])
        for index, pointer in enumerate(saved):
            offset = pointer - saved[1]
            if not pointer or 0 <= offset <= obj.narena:  # those into the buffer never change
                pointers[index] = pointer and pointers[1] + offset


def _declare() -> None:
    register_rule("mujoco._structs.MjModel", _Models())
    register_rule("mujoco._structs.MjData", _Data())


INTEGRATIONS = (
    Integration(
        name="MuJoCo",
        distributions=("mujoco",),
        tested=("4.2",),
        purpose="Captures models and simulation data, with the arrays and tensors that view them.",
        declare=_declare,
    ),
)
