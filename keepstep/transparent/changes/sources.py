"""Compares two versions of a module, and maps code objects and instructions between them. Must not import torch."""

from __future__ import annotations

import ast
import dis
import functools
import warnings
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from types import CodeType
from typing import Any

_DOCUMENTED = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)


def _compile(source: str | bytes, path: str, flags: int = 0) -> Any:
    with warnings.catch_warnings(action="ignore"):  # the import shows them
        return compile(source, path, "exec", flags, dont_inherit=True)


def _nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _nested(constant)


def interface_of(code: CodeType) -> Hashable:
    """Return the properties of `code` that a function's closure and default values must fit."""
    return code.co_freevars, code.co_argcount, code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]


def _behavior(code: CodeType) -> Hashable:
    constants = [_behavior(value) if type(value) is CodeType else repr(value) for value in code.co_consts]
    return (
        code.co_code,
        code.co_exceptiontable,
        code.co_names,
        code.co_varnames,
        interface_of(code),
        *constants,
    )


class SourceVersion:
    """One version of a module. The constructor raises SyntaxError or ValueError.

    Attributes:
        canonical: The source without comments, docstrings and formatting.
    """

    def __init__(self, text: bytes, path: str) -> None:
        self.text, self._path = text, path
        self.codes = list(_nested(_compile(text, path)))
        tree = _compile(text, path, ast.PyCF_ONLY_AST)
        # By their end, because an instruction's start is that of the method's name in a chain of several lines.
        self._calls: dict[tuple[int | None, int | None], ast.Call] = {}
        self._instructions: dict[CodeType, tuple[list[dis.Instruction], list[tuple[Hashable, ...]]]] = {}
        for node in ast.walk(tree):
            if isinstance(node, _DOCUMENTED) and ast.get_docstring(node) is not None:
                node.body = node.body[1:] or ([] if node is tree else [ast.Pass()])
            elif isinstance(node, ast.Call):
                self._calls[node.end_lineno, node.end_col_offset] = node
            elif isinstance(node, ast.Constant):
                node.kind = None  # a string's `u` prefix
        self.canonical = ast.unparse(tree)

    @functools.cached_property
    def behaviors(self) -> dict[CodeType, Hashable]:
        """For each code object, a value that formatting does not change. It does change the bytecode."""
        canonical = list(_nested(_compile(self.canonical, self._path)))
        is_parallel = [code.co_qualname for code in canonical] == [code.co_qualname for code in self.codes]
        return dict(zip(self.codes, map(_behavior, canonical if is_parallel else self.codes), strict=True))

    def instructions(self, code: CodeType) -> tuple[list[dis.Instruction], list[tuple[Hashable, ...]]]:
        """Return the instructions of `code`, and an exact and a looser description of each."""
        if code not in self._instructions:
            found = [op for op in dis.get_instructions(code) if op.opname != "PRECALL"]
            self._instructions[code] = found, list(map(self._describe, found))
        return self._instructions[code]

    def _describe(self, op: dis.Instruction) -> tuple[Hashable, ...]:
        end = (op.positions.end_lineno, op.positions.end_col_offset) if op.positions else (None, None)
        if op.opname in ("CALL", "CALL_KW", "CALL_FUNCTION_EX") and (call := self._calls.get(end)):
            return ast.unparse(call), ast.unparse(call.func)
        return ((op.opname, op.argval if type(op.argval) is str else None),) * 2


def _counterpart(
    index: int, ours: Sequence[tuple[Hashable, ...]], theirs: Sequence[tuple[Hashable, ...]]
) -> int | None:
    """Return the position in `theirs` of item `index`, by the first description that both have equally often."""
    for level, description in enumerate(ours[index]):
        own, other = (
            [i for i, item in enumerate(side) if item[level] == description] for side in (ours, theirs)
        )
        if len(own) == len(other):
            return other[own.index(index)]
    return None


def instruction_at(code: CodeType, offset: int) -> dis.Instruction:
    """Return the instruction that a frame at `offset` executes. Python 3.11's PRECALL counts as its CALL."""
    instructions = list(dis.get_instructions(code))
    index = max(i for i, op in enumerate(instructions) if op.offset <= max(offset, 0))
    return instructions[index + (instructions[index].opname == "PRECALL")]


class SourceEdit:
    """The saved and the present version of the module at `path`. The constructor raises SyntaxError or ValueError.

    Attributes:
        is_cosmetic: Whether only comments, docstrings and formatting differ.
    """

    def __init__(self, path: str, old: bytes, new: bytes) -> None:
        self.path = path
        self.old, self.new = SourceVersion(old, path), SourceVersion(new, path)
        self.is_cosmetic = self.old.canonical == self.new.canonical

    @functools.cached_property
    def new_codes(self) -> dict[CodeType, CodeType | None]:
        """The new version of each old code object, if it has one."""
        by_name: dict[str, tuple[list[CodeType], list[CodeType]]] = defaultdict(lambda: ([], []))
        for side, version in enumerate((self.old, self.new)):
            for code in version.codes:
                by_name[code.co_qualname][side].append(code)
        found = {}
        for old, new in by_name.values():
            ours = [(self.is_cosmetic or self.old.behaviors[code], None) for code in old]
            theirs = [(self.is_cosmetic or self.new.behaviors[code], None) for code in new]
            for index, code in enumerate(old):
                # Of several lambdas, an edited one may now equal another. So the order counts first.
                position = index if len(old) == len(new) else _counterpart(index, ours, theirs)
                found[code] = None if position is None else new[position]
        return found

    @functools.cached_property
    def old_codes(self) -> dict[CodeType, CodeType | None]:
        """The inverse of `new_codes`."""
        return dict.fromkeys(self.new.codes) | {new: old for old, new in self.new_codes.items() if new}

    def is_edited(self, old: CodeType) -> bool:
        """Return whether an old code object was removed, or now does something else."""
        new = self.new_codes[old]
        return new is None or (not self.is_cosmetic and self.old.behaviors[old] != self.new.behaviors[new])

    def old_instruction(self, new: CodeType, offset: int) -> dis.Instruction | None:
        """Return the old version of the instruction at `offset`, unless it has none or that is ambiguous."""
        return _translate(self.new, new, offset, self.old, self.old_codes[new])

    def new_instruction(self, old: CodeType, offset: int) -> dis.Instruction | None:
        """The inverse of `old_instruction`."""
        return _translate(self.old, old, offset, self.new, self.new_codes[old])


def _translate(
    source: SourceVersion, code: CodeType, offset: int, target: SourceVersion, counterpart: CodeType | None
) -> dis.Instruction | None:
    if counterpart is None:
        return None
    (own, ours), (other, theirs) = source.instructions(code), target.instructions(counterpart)
    position = _counterpart(
        [op.offset for op in own].index(instruction_at(code, offset).offset), ours, theirs
    )
    return None if position is None else other[position]
