"""`actions_in`: reads from a function's bytecode what it does to which names. `ThreadEffects` finds their objects."""

from __future__ import annotations

import dis
import functools
import itertools
from collections import defaultdict
from types import CodeType
from typing import NamedTuple

# An action is the name of an attribute that is read, such a name after `ASSIGN`, or one of these.
ASSIGN = "="
SET_ITEM = "[]="
IN_PLACE = "+="
ITERATE = "<iterate>"
# The receivers of actions that have no name of their own.
UNKNOWN = "<unknown>"
GLOBALS = "<globals>"
CELLS = "<cells>"
GENERATORS = "<generators>"  # its actions are the names of what torch's draws get as `generator`
_LOCAL = "<local>"  # precedes the name of a local variable

TORCH_DRAWS = ("rand", "bernoulli", "multinomial", "normal", "default_generator")
_NEW_CONTAINERS = ("BUILD_LIST", "BUILD_MAP", "BUILD_CONST_KEY_MAP", "BUILD_SET", "DICT_UPDATE")


def _lines_that_keep_errors(instructions: list[dis.Instruction]) -> set[int | None]:
    """Return the lines of handlers that use their exception. Handing an error to the script is no change of state."""
    lines = set()
    caught = None
    for test, op in zip(instructions, instructions[2:], strict=False):
        names = op.argval if type(op.argval) is tuple else (op.argval,)
        if test.opname == "CHECK_EXC_MATCH" and op.opname == "STORE_FAST":
            caught = op.argval
        elif op.opname == "DELETE_FAST":
            caught = None
        elif op.opname.startswith("LOAD_FAST") and caught in names and op.positions:
            lines.add(op.positions.lineno)
    return lines


def _start_of(op: dis.Instruction) -> object:
    """Return where the instruction's expression starts in the source."""
    at = op.positions
    return (at.lineno, at.col_offset) if at and at.col_offset is not None else op.offset


class _Draw(NamedTuple):
    """Identifies a call of a function in `TORCH_DRAWS`."""

    start: object
    function: str


class _GeneratorArguments:
    """Finds what the draws in a function get as their argument `generator`.

    Bytecode passes arguments on a stack. So this follows the instructions in their order, and keeps for each value on
    that stack the last name in its expression: "source" for `self.source`.
    """

    def __init__(self, code: CodeType, instructions: list[dis.Instruction]) -> None:
        self._constants = code.co_consts
        self._arguments: dict[_Draw, set[str]] = {}
        self._last_names: dict[object, str] = {}  # by where an expression starts in the source
        self._stack: dict[int, str] = {}  # by depth
        self._depth = 0
        # All that is assigned to each local variable anywhere in the function. A parameter may hold anything.
        parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        self._assigned = defaultdict(set, {_LOCAL + name: {UNKNOWN} for name in parameters})
        for op in instructions:
            self._follow(op)

    def names(self) -> set[str]:
        """Return the last name of each such argument, or `UNKNOWN` for a draw without such a name."""
        names = set()
        for arguments in self._arguments.values():
            for argument in arguments or {UNKNOWN}:
                names |= self._assigned.get(argument, {argument})
        return names

    def _follow(self, op: dis.Instruction) -> None:
        # The values may come from another branch, or be the items of a sequence.
        if op.is_jump_target or op.opname.startswith(("UNPACK", "SWAP")):
            self._stack.clear()
        if "FAST" in op.opname:
            self._follow_variables(op)
            return
        start = _start_of(op)
        if op.opcode in dis.hasconst:
            self._note_keywords(self._constants[op.arg or 0], start)
        elif op.opname in ("LOAD_GLOBAL", "LOAD_DEREF"):
            self._last_names[start] = op.argval
        # A generator's `manual_seed` returns that generator.
        elif op.opname in ("LOAD_ATTR", "LOAD_METHOD") and op.argval != "manual_seed":
            self._last_names[start] = op.argval
            if op.argval.startswith(TORCH_DRAWS):
                self._arguments.setdefault(_Draw(start, op.argval), set())
        self._depth += dis.stack_effect(op.opcode, op.arg, jump=False)
        self._stack[self._depth] = self._last_names.get(start, UNKNOWN)

    def _follow_variables(self, op: dis.Instruction) -> None:
        # Since Python 3.13 an instruction may have two variables, as in STORE_FAST_LOAD_FAST.
        names = op.argval if type(op.argval) is tuple else (op.argval,)
        for verb, name in zip(op.opname.split("FAST"), names, strict=False):
            if "STORE" in verb:
                self._assigned[_LOCAL + name].add(self._stack.pop(self._depth, UNKNOWN))
                self._depth -= 1
            elif "LOAD" in verb:
                self._depth += 1
                self._stack[self._depth] = _LOCAL + name
        self._last_names[_start_of(op)] = _LOCAL + names[0]

    def _note_keywords(self, constant: object, start: object) -> None:
        """A call first pushes the values of its keyword arguments, and then names them in one constant tuple."""
        draw = _Draw(start, self._last_names.get(start, UNKNOWN))
        if type(constant) is tuple and "generator" in constant and draw in self._arguments:
            later_arguments = len(constant) - 1 - constant.index("generator")
            self._arguments[draw].add(self._stack.get(self._depth - later_arguments, UNKNOWN))


@functools.lru_cache(maxsize=1024)
def actions_in(code: CodeType) -> dict[str, set[str]]:
    """Return what `code` does, by the last name of each receiver: `self.queues[0].put` is a "put" on "queues"."""
    actions: dict[str, set[str]] = defaultdict(set)
    last_names: dict[object, str] = {}  # by where an expression starts in the source
    private = set()  # variables whose containers the code makes itself
    instructions = [op for op in dis.get_instructions(code) if op.opname not in ("EXTENDED_ARG", "NOT_TAKEN")]
    error_lines = _lines_that_keep_errors(instructions)
    for previous, op in itertools.pairwise(instructions):
        at = op.positions
        if at and at.lineno in error_lines:
            continue
        start = _start_of(op)
        receiver = last_names.get(start, UNKNOWN)
        # Since Python 3.13 an instruction may have two variables. Its position is that of the first.
        name = op.argval[0] if "FAST" in op.opname and type(op.argval) is tuple else op.argval
        if "ATTR" in op.opname and "_LOAD_FAST" in previous.opname:
            receiver = previous.argval[1]
        if op.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            actions[receiver].add(name)
            last_names[start] = name
        elif op.opname.startswith(("LOAD_FAST", "LOAD_DEREF")):
            last_names[start] = name
        elif op.opname == "LOAD_GLOBAL":
            actions[GLOBALS].add(ITERATE if name == "next" else name)
            last_names[start] = name
        elif op.opname == "GET_ITER":
            actions[GLOBALS].add(ITERATE)
        elif op.opname == "STORE_ATTR":
            # In `self.count += 1`, the last name is already the attribute's.
            actions[UNKNOWN if receiver == name else receiver].add(ASSIGN + name)
        elif op.opname in ("STORE_GLOBAL", "STORE_DEREF"):
            actions[GLOBALS if op.opname == "STORE_GLOBAL" else CELLS].add(ASSIGN + name)
        elif op.opname in ("STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE"):
            actions[receiver].add(SET_ITEM)
        elif op.opname == "BINARY_OP" and op.argrepr.endswith("="):
            actions[receiver].add(IN_PLACE)
        elif op.opname.startswith("STORE_FAST") and previous.opname in _NEW_CONTAINERS:
            private.add(name)
    if draws := {action for action in actions.get("torch", ()) if action.startswith(TORCH_DRAWS)}:
        actions["torch"] -= draws
        actions[GENERATORS] = _GeneratorArguments(code, instructions).names()
    for inner in code.co_consts:
        for receiver, found in actions_in(inner).items() if type(inner) is CodeType else ():
            actions[receiver] |= found
    return {receiver: found for receiver, found in actions.items() if receiver not in private}
