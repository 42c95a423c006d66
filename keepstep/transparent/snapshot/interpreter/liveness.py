"""Finds the variables that a frame will not read again, so that a snapshot can leave out logits and old batches."""

from __future__ import annotations

import dis
import re
from collections.abc import Iterator
from itertools import pairwise
from types import CodeType

from keepstep.transparent.process.cpython import FramePosition

#: Among the live names, this stands for all of them.
ANY = "*"
_ACCESS = re.compile("(LOAD|STORE|DELETE)_(?:FROM_DICT_OR_)?(FAST|NAME|GLOBAL)")
_READS_ANY = frozenset(
    {"globals", "eval", "exec", "breakpoint", "f_locals", "f_globals", "__globals__", "__main__"}
)
_COMPREHENSIONS = ("<listcomp>", "<setcomp>", "<dictcomp>")


def _accesses(instructions: list[dis.Instruction], index: int) -> Iterator[tuple[str, str, str]]:
    """Yield (verb, scope, name) for each variable that an instruction uses, in order."""
    op = instructions[index]
    found = _ACCESS.findall(op.opname)
    names = op.argval if len(found) == 2 else [op.argval]  # 3.13 merges pairs of instructions
    for (verb, scope), name in zip(found, names, strict=False):
        yield verb, scope, name
    if type(op.argval) is not str:
        return
    if found and op.argval in ("locals", "vars"):
        following = next(one for one in instructions[index + 1 :] if one.opname != "PUSH_NULL")
        if following.opname in ("PRECALL", "CALL") and following.arg == 0:  # unlike `vars(args)`
            yield "LOAD", "FAST", ANY
    elif op.argval in _READS_ANY and _is_introspection(op):
        yield "LOAD", "GLOBAL", ANY


def _is_introspection(op: dis.Instruction) -> bool:
    if op.argval in ("globals", "eval", "exec", "breakpoint"):
        return op.opname in ("LOAD_NAME", "LOAD_GLOBAL")  # unlike `model.eval()`
    if op.argval == "__main__":
        return op.opname == "IMPORT_NAME"
    return op.opname == "LOAD_ATTR"


def _globals_read(
    code: CodeType, *, skip_comprehensions: bool = False, nested_only: bool = False
) -> set[str]:
    names: set[str] = set()
    if not nested_only:
        instructions = list(dis.get_instructions(code))
        for index in range(len(instructions)):
            accesses = _accesses(instructions, index)
            names.update(name for verb, scope, name in accesses if verb == "LOAD" and scope != "FAST")
    for inner in code.co_consts:
        if type(inner) is CodeType:
            # A comprehension runs where it stands, but a function within it may run at any time.
            skipped = skip_comprehensions and inner.co_name in _COMPREHENSIONS
            names |= _globals_read(inner, skip_comprehensions=skipped, nested_only=skipped)
    return names


def _read_through_module(code: CodeType) -> set[str]:
    """Return all attribute names and strings of a script that uses `sys.modules[__name__]`, or else nothing."""
    codes = [code]
    for outer in codes:
        codes += [inner for inner in outer.co_consts if type(inner) is CodeType]
    users = [inner for inner in codes if "modules" in inner.co_names]
    operands = [op.argval for inner in users for op in dis.get_instructions(inner) if type(op.argval) is str]
    if {("modules", "__name__"), ("modules", "__main__")}.isdisjoint(pairwise(operands)):
        return set()
    return {
        op.argval
        for inner in codes
        for op in dis.get_instructions(inner)
        if op.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_CONST") and type(op.argval) is str
    }


def live_names(code: CodeType, at: FramePosition) -> frozenset[str]:
    """Return the variables that may be read after `at` before they are assigned.

    For a module's code these are its globals, including all that its functions and classes read.
    """
    instructions, successors = at.flow.instructions, at.flow.successors
    is_module = code.co_name == "<module>"
    bits: dict[str, int] = {}
    reads, writes = dict.fromkeys(successors, 0), dict.fromkeys(successors, 0)
    for index in successors:
        accesses = list(_accesses(instructions, index))
        inner = instructions[index].argval
        if is_module and type(inner) is CodeType:
            accesses += [("LOAD", "NAME", name) for name in _globals_read(inner)]
        for verb, scope, name in accesses:
            bit = bits.setdefault(name, 1 << len(bits))
            if verb == "LOAD":
                reads[index] |= bit & ~writes[index]
            elif not (is_module and scope == "FAST"):  # an inlined comprehension's variable hides no global
                writes[index] |= bit
    live, changed = dict.fromkeys(successors, 0), True
    backwards = sorted(successors, reverse=True)
    while changed:
        changed = False
        for index in backwards:
            after = 0
            for successor in successors[index]:
                after |= live[successor]
            before = reads[index] | (after & ~writes[index])
            changed, live[index] = changed or before != live[index], before
    names = {name for name, bit in bits.items() if live[at.index] & bit}
    if is_module:
        names |= _globals_read(code, skip_comprehensions=True, nested_only=True) | _read_through_module(code)
    return frozenset(names)
