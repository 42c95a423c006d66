"""Reads from the script's code what it uses a variable for.

Variables are identified by their last name alone, so `args.batch`, `config["batch"]` and `batch` are the same.
"""

from __future__ import annotations

import ast
import dis
import functools
import linecache
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import CodeType, FrameType, FunctionType

from keepstep.system.code_origin import CodeOrigin, origin_of
from keepstep.transparent.changes.sources import SourceEdit
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.interpreter.liveness import ANY, live_names
from keepstep.transparent.snapshot.modules import UserModules, namespace_of

_ARITHMETIC_CALLS = frozenset({"int", "min", "max", "round", "ceil", "floor", "arange", "range", "slice"})
_INDEXING_CALLS = frozenset({"seek", "narrow", "select", "slice", "range"})


class ScriptUsage:
    """The new code, as seen from the `frames` that lead to one call of `optimizer.step()`."""

    def __init__(self, frames: Sequence[FrameType], edits: Mapping[str, SourceEdit]) -> None:
        self._frames = frames
        self._edits = edits

    @functools.cached_property
    def has_library_loop(self) -> bool:
        """Whether a library runs the training loop, and so counts batches in ways that are not known here."""
        return any(
            "JUMP_BACKWARD" in op.opname
            and "NO_INTERRUPT" not in op.opname
            and op.argval <= frame.f_lasti <= op.offset
            for frame in self._frames
            if not is_script_code(frame.f_code)
            for op in dis.get_instructions(frame.f_code)
        )

    def is_read_again(self, root: str, name: str) -> bool:
        """Return whether the script may still read a variable of the module or frame that has the label `root`."""
        function = "<module>" if root == "__main__" else root.removesuffix("()")
        for frame in self._frames:
            if (code := frame.f_code).co_name == function:
                live = live_names(code, cpython.position(code, frame.f_lasti))
                return ANY in live or name in (*live, *code.co_cellvars, *code.co_freevars)
        return True

    def units(self, counters: set[str]) -> set[str]:
        """Return the variables that give `counters` their meaning, as in `data[step * batch]`.

        The period of the updates, as in `if count % accumulation == 0: optimizer.step()`, is one too.
        """
        found: set[str] = set()
        for node in self._computation(self._step_conditions()):
            if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mod):
                found |= self._inputs(node.right)
        for node in self._computation(self._indices()):
            if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mult):
                factors = [self._inputs(node.left), self._inputs(node.right)]
                constants = [names for names in factors if names.isdisjoint(counters)]
                if len(constants) == 1:
                    found |= constants[0]
        return found

    def measured(self) -> set[str]:
        """Return the variables whose `len()` the script takes."""
        calls = (node for node in self._nodes if isinstance(node, ast.Call) and _name(node.func) == "len")
        return {name for call in calls for argument in call.args for name in self._inputs(argument)}

    @functools.cached_property
    def _trees(self) -> dict[str, ast.Module]:
        trees = {}
        for name, module in {**UserModules().current(), "__main__": sys.modules["__main__"]}.items():
            edit = self._edits.get(name)
            path = str(namespace_of(module).get("__file__"))
            try:
                trees[name] = ast.parse(edit.new.text if edit else "".join(linecache.getlines(path)))
            except (SyntaxError, ValueError):  # a compiled module has no text
                continue
        return trees

    @functools.cached_property
    def _nodes(self) -> list[ast.AST]:
        return [node for tree in self._trees.values() for node in ast.walk(tree)]

    @functools.cached_property
    def _assigned(self) -> dict[str | None, list[ast.AST]]:
        """The expressions that are assigned to each name, or passed for a parameter of that name."""
        parameters: dict[str | None, list[str]] = {
            node.name: [argument.arg for argument in node.args.args if argument.arg != "self"]
            for node in self._nodes
            if isinstance(node, ast.FunctionDef)
        }
        assigned: dict[str | None, list[ast.AST]] = defaultdict(list)
        for node in self._nodes:
            pairs: list[tuple[str | None, ast.AST]] = []
            if isinstance(node, ast.Assign):
                for target in node.targets:
                    if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                        pairs += zip(map(_name, target.elts), node.value.elts, strict=False)
                    else:
                        pairs.append((_name(target), node.value))
            elif isinstance(node, ast.AnnAssign | ast.NamedExpr) and node.value is not None:
                pairs.append((_name(node.target), node.value))
            elif isinstance(node, ast.Call) and (function := _name(node.func)) in parameters:
                pairs += zip(parameters[function], node.args, strict=False)
                pairs += [(keyword.arg, keyword.value) for keyword in node.keywords]
            for name, value in pairs:
                assigned[name].append(value)
        return assigned

    def _computation(self, expressions: Iterable[ast.AST]) -> set[ast.AST]:
        """Return the parts of the expressions, and of the arithmetic that their variables come from."""
        found: set[ast.AST] = set()
        pending = list(expressions)
        while pending:
            if (node := pending.pop()) in found:
                continue
            found.add(node)
            if (name := _name(node)) is not None:
                pending += self._assigned.get(name, ())
            elif not isinstance(node, ast.Call):
                pending += ast.iter_child_nodes(node)
            elif _name(node.func) in _ARITHMETIC_CALLS:
                pending += node.args
        return found

    def _inputs(self, expression: ast.AST) -> set[str]:
        return {name for node in self._computation([expression]) if (name := _name(node)) is not None}

    def _indices(self) -> Iterator[ast.AST]:
        for node in self._nodes:
            if isinstance(node, ast.Subscript):
                yield node.slice
            elif isinstance(node, ast.Call) and _name(node.func) in _INDEXING_CALLS:
                yield from node.args

    def _step_conditions(self) -> Iterator[ast.AST]:
        """Yield the tests that enclose the running calls, or that skip them with `continue`."""
        for frame in self._frames:
            tree = self._trees.get(str(frame.f_globals.get("__name__")))
            for node in ast.walk(tree) if tree else ():
                if (
                    isinstance(node, ast.If)
                    and frame.f_code.co_firstlineno <= node.lineno <= frame.f_lineno
                    and (frame.f_lineno <= (node.end_lineno or 0) or isinstance(node.body[-1], ast.Continue))
                ):
                    yield node.test


def _name(node: ast.AST) -> str | None:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
        case ast.Subscript(slice=ast.Constant(value=str(key))):
            return key
    return None


def is_script_code(code: CodeType) -> bool:
    """Return whether code is the user's, and not a library's."""
    return origin_of(code.co_filename) is CodeOrigin.SCRIPT


def mentioned_names(code: CodeType, namespace: Mapping[str, object]) -> set[str]:
    """Return the globals, attributes and keys that code names, also in the user's functions that it calls."""
    names: set[str] = set()
    pending = [(code, namespace)]
    while pending:
        code, namespace = pending.pop()
        for name in set(code.co_names) - names:
            if type(called := namespace.get(name)) is FunctionType and is_script_code(called.__code__):
                pending.append((called.__code__, called.__globals__))
        names.update(code.co_names, code.co_freevars, (text for text in code.co_consts if type(text) is str))
        pending += [(inner, namespace) for inner in code.co_consts if type(inner) is CodeType]
    return names
