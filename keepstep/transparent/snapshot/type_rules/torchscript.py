"""Rules for TorchScript's functions and modules.

A replacement keeps the code that its warm-up has compiled. A trace turns the values that it reads into constants, and a
warm-up lacks the rank's tensors. So a snapshot has a checksum of the code, and a restore that finds another reports it.
"""

from __future__ import annotations

import sys
import weakref
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from keepstep.transparent.snapshot.rules import SnapshotRule, register_rule

_CODE = "<code>"  # the key of the checksum in a module's state. Releases up to 0.4.0 have none.
_SAMPLED_ELEMENTS = 1024  # of a constant tensor, which may be a frozen model's weight
_DIFFERS = (
    "TorchScript has compiled other operations or constants for it in the replacement. "
    "Trace it before training, and pass the values that change as arguments"
)


def _constant_text(node: Any) -> str:
    kind = node.output().type().kind()
    if kind not in ("IntType", "FloatType", "ComplexType", "BoolType", "StringType", "TensorType"):
        return kind  # a device's index or the name of a compiled class may differ between processes
    torch = sys.modules["torch"]
    value = node.output().toIValue()
    if not isinstance(value, torch.Tensor):  # also a number that a trace has wrapped in a tensor
        return repr(value)
    if value.layout is not torch.strided or value.is_quantized or value.is_meta:
        return kind
    return repr((value.shape, value.detach().flatten()[:_SAMPLED_ELEMENTS].tolist()))


def _operations(block: Any) -> Iterator[str]:
    for node in block.nodes():
        yield _constant_text(node) if node.kind() == "prim::Constant" else node.kind()
        for inner in node.blocks():
            yield from _operations(inner)


@dataclass(slots=True)
class _CompiledCode:
    """What is known about one object's code. `owner` removes the entry when that object dies."""

    owner: weakref.ref[Any]
    checksum: int
    differs: bool = False


class _CodeRule(SnapshotRule):
    needs_existing = True

    def __init__(self) -> None:
        self._codes: dict[int, _CompiledCode] = {}  # by address, because a module may define `==`

    def _graphs(self, obj: Any) -> list[Any]:
        raise NotImplementedError

    def _code_of(self, obj: Any) -> _CompiledCode:
        """The checksum is that of the first capture, because a constant may view a tensor that the script changes."""
        key = id(obj)
        if key not in self._codes:
            text = " ".join(operation for graph in self._graphs(obj) for operation in _operations(graph))
            owner = weakref.ref(obj, lambda _: self._codes.pop(key, None))
            self._codes[key] = _CompiledCode(owner, zlib.crc32(text.encode()))
        return self._codes[key]

    def _compare_code(self, obj: Any, checksum: int) -> None:
        code = self._code_of(obj)
        code.differs = code.checksum != checksum

    def omission_reason(self, obj: Any) -> str | None:
        return _DIFFERS if self._code_of(obj).differs else None


class _ScriptFunctions(_CodeRule):
    """A scripted or traced function."""

    def _graphs(self, obj: Any) -> list[Any]:
        return [obj.inlined_graph]

    def capture(self, obj: Any) -> object:
        # Its class does not declare this dict, so a snapshot would not find it.
        return self._code_of(obj).checksum, vars(obj)

    def restore(self, obj: Any, state: Any) -> None:
        checksum, attributes = state
        obj.__dict__ = attributes
        self._compare_code(obj, checksum)


def _is_script_data(kind: Any) -> bool:
    """Return whether a TorchScript type is made of tensors and plain values."""
    if kind.kind() in ("ListType", "OptionalType", "TupleType", "DictType"):
        return all(map(_is_script_data, kind.containedTypes()))
    return kind.kind() in ("TensorType", "IntType", "FloatType", "BoolType", "StringType")


class _ScriptModules(_CodeRule):
    """The native part of a TorchScript module. Its state is the attributes that hold tensors and plain values."""

    def __init__(self) -> None:
        super().__init__()
        self._names: dict[str, list[str]] = {}  # by the name of the compiled type

    def _graphs(self, obj: Any) -> list[Any]:
        return [obj._get_method(name).graph for name in sorted(obj._method_names())]

    def capture(self, obj: Any) -> object:
        compiled = obj._type()
        if (key := compiled.annotation_str) not in self._names:
            attributes = sys.modules["torch"]._C.ConcreteModuleType.from_jit_type(compiled).get_attributes()
            self._names[key] = sorted(name for name, (kind, _) in attributes.items() if _is_script_data(kind))
        state = {name: obj.getattr(name) for name in self._names[key] if obj.hasattr(name)}
        return state | {_CODE: self._code_of(obj).checksum}

    def restore(self, obj: Any, state: Any) -> None:
        for name, value in state.items():
            if name == _CODE:
                self._compare_code(obj, value)
            else:
                obj.setattr(name, value)


def register() -> None:
    """Register the rules by name, so that nothing is imported."""
    register_rule("torch.ScriptModule", _ScriptModules())
    # PyTorch gives this class a qualified name that repeats its module.
    for name in ("torch.jit.torch.jit.ScriptFunction", "torch.jit.ScriptFunction"):
        register_rule(name, _ScriptFunctions())
