"""Kinds for code: functions, their cells, bound methods and suspended generators."""

from __future__ import annotations

from collections.abc import Sequence
from types import CellType, CodeType, FunctionType, MethodType
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.process.cpython import EMPTY
from keepstep.transparent.snapshot.images.fields import (
    FunctionChildren,
    FunctionMeta,
    GeneratorChildren,
    GeneratorMeta,
    MethodChildren,
    only_child,
)
from keepstep.transparent.snapshot.images.nodes import HeapNode
from keepstep.transparent.snapshot.images.pages import pack_code, unpack
from keepstep.transparent.snapshot.kinds.base import (
    CaptureContext,
    Description,
    ObjectKind,
    RestoreContext,
    Validity,
    by_name,
    process_local,
)
from keepstep.transparent.snapshot.kinds.kept_functions import describe_unimported, describe_wrapper
from keepstep.transparent.snapshot.modules import find, load, module_of
from keepstep.transparent.snapshot.rules import UncopyableError

_WRAPPING_PACKAGES = ("torch._dynamo.", "torch._inductor.", "torch._functorch.")


def _module(namespace: dict[str, Any], capture: CaptureContext) -> str | None:
    return "__main__" if namespace is capture.script_globals else module_of(namespace)


class Functions(ObjectKind):
    """A Python function. That of a library is only named, unless it was made at run time."""

    def watches(self, obj: Any, capture: CaptureContext) -> bool:
        return True

    def describe(self, obj: FunctionType, capture: CaptureContext) -> Description:
        module, code = _module(obj.__globals__, capture), obj.__code__
        location = (obj.__module__, obj.__qualname__)
        found = find(*location) is obj
        is_users = module is not None and capture.is_users(obj.__globals__)
        if found and not is_users:
            return by_name(*location)  # the census watches its state
        if module is None:
            # An isolated heap treats all code as a library's.
            return process_local(obj, code.co_qualname) if capture.isolated else describe_unimported(obj)
        if module.startswith(_WRAPPING_PACKAGES):
            return describe_wrapper(obj)
        if module.startswith("keepstep."):  # its closure has none of the script's state
            return process_local(obj, code.co_qualname)
        # A large project has thousands of functions, whose code a replacement can import.
        importable = found and obj.__module__ != "__main__" and obj.__closure__ is None
        meta = (
            module,
            obj.__name__,
            obj.__qualname__,
            obj.__module__ if type(obj.__module__) is str else None,
        )
        parts = [
            None if importable else code,
            obj.__closure__,
            obj.__defaults__,
            obj.__kwdefaults__,
            obj.__dict__,
        ]
        name = f"{module}.{code.co_qualname}:{code.co_firstlineno}"
        return Description("function", name, meta, parts, Validity.REFERENTS)

    def needs(self, node: HeapNode) -> Sequence[Any]:
        children = FunctionChildren.of(node)
        return [children.code, children.closure]

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> FunctionType:
        meta = FunctionMeta.of(node)
        children = FunctionChildren.of(node)
        code = restore.value(children.code)
        closure = restore.value(children.closure)
        if code is None and existing is None:
            existing = load(meta.declared_module, meta.qualname)
        if existing is not None and cpython.same_items(existing.__closure__ or (), list(closure or ())):
            if meta.name == "<lambda>" and code not in (None, existing.__code__):
                existing.__code__ = code  # the node's name fits all lambdas on one line
            return existing
        function = FunctionType(code, restore.globals_of(meta.module), meta.name, closure=closure)
        function.__qualname__ = meta.qualname
        function.__module__ = meta.declared_module
        return function

    def fill(self, obj: FunctionType, node: HeapNode, restore: RestoreContext) -> None:
        children = FunctionChildren.of(node)
        values = {
            "__defaults__": restore.value(children.defaults),
            "__kwdefaults__": restore.value(children.keyword_defaults),
            "__dict__": restore.value(children.attributes),
        }
        for name, value in values.items():
            if getattr(obj, name) is not value:
                setattr(obj, name, value)


class Code(ObjectKind):
    """A code object."""

    always_matched = True

    def describe(self, obj: CodeType, capture: CaptureContext) -> Description:
        return Description(
            "code", f"{obj.co_qualname}:{obj.co_firstlineno}", pack_code(obj), validity=Validity.PINNED
        )

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> CodeType:
        code = unpack(node.meta)
        return existing if existing == code else code


class Cells(ObjectKind):
    """A variable that a closure shares."""

    def watches(self, obj: Any, capture: CaptureContext) -> bool:
        return True

    def describe(self, obj: CellType, capture: CaptureContext) -> Description:
        try:
            contents = obj.cell_contents
        except ValueError:
            contents = EMPTY
        return Description("cell", "cell", None, [contents], Validity.REFERENTS)

    def needs(self, node: HeapNode) -> Sequence[Any]:
        return ()

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> CellType:
        return CellType() if existing is None else existing

    def fill(self, obj: CellType, node: HeapNode, restore: RestoreContext) -> None:
        obj.cell_contents = restore.value(only_child(node))
        if obj.cell_contents is EMPTY:
            del obj.cell_contents


class Methods(ObjectKind):
    """A bound method."""

    def watches(self, obj: Any, capture: CaptureContext) -> bool:
        return True

    def describe(self, obj: MethodType, capture: CaptureContext) -> Description:
        return Description("method", "method", None, [obj.__func__, obj.__self__], Validity.REFERENTS)

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> MethodType:
        children = MethodChildren.of(node)
        return MethodType(restore.value(children.function), restore.value(children.instance))


class Generators(ObjectKind):
    """A generator. A running one is on the stack, and a replacement's own stands at the same place."""

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        if cpython.generator_is_finished(obj):
            return Description("generator", "finished")
        code = obj.gi_code
        if obj.gi_running:
            return process_local(obj, code.co_qualname)._replace(validity=Validity.CAPTURE)
        namespace, where, values = cpython.read_generator(obj)
        module = _module(namespace, capture)
        if module is None:
            raise UncopyableError("the code of this generator is in no module", "Define it in a module.")
        return Description("generator", code.co_qualname, (module, where), [code, *values])

    def needs(self, node: HeapNode) -> Sequence[Any]:
        return [] if node.meta is None else [GeneratorChildren.of(node).code]

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        if node.meta is None:
            finished = (item for item in "")
            finished.close()
            return finished
        code = restore.value(GeneratorChildren.of(node).code)
        return cpython.blank_generator(code, restore.globals_of(GeneratorMeta.of(node).module))

    def fill(self, obj: Any, node: HeapNode, restore: RestoreContext) -> None:
        if node.meta is not None:
            values = restore.values(GeneratorChildren.of(node).values)
            cpython.write_generator(obj, GeneratorMeta.of(node).position, values)
