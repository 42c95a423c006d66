"""Copies of `core/worker/takeover.py` or `nccl_abort.py` with one broken rule.

`mutated` replaces a condition by a constant. The conditions are found in the source, so a new one has mutants at once.
Such a mutant is named like "must_stash: is_mirrored = False". `edited` makes any other change.
"""

from __future__ import annotations

import ast
import functools
import inspect
from collections.abc import Iterator
from types import ModuleType

from keepstep.core.worker import takeover


def mutant_names(rules: ModuleType = takeover) -> list[str]:
    """Return a name for each value of each condition."""
    return [name for name, _, _ in _mutations(ast.parse(inspect.getsource(rules)))]


@functools.cache
def mutated(name: str, rules: ModuleType = takeover) -> ModuleType:
    """Return the module with the mutation `name`."""
    tree = ast.parse(inspect.getsource(rules))
    found = [(condition, value) for other, condition, value in _mutations(tree) if other == name]
    if len(found) != 1:
        raise LookupError(f"{rules.__name__} has {len(found)} mutants named {name!r}")
    ((condition, value),) = found

    class Replace(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST:
            return ast.Constant(value) if node is condition else self.generic_visit(node)

    return _load(ast.fix_missing_locations(Replace().visit(tree)), rules)


def edited(old: str, new: str, rules: ModuleType = takeover) -> ModuleType:
    """Return the module with `new` in place of `old`, which must occur once in its source."""
    source = inspect.getsource(rules)
    if source.count(old) != 1:
        raise LookupError(f"{rules.__name__} has {old!r} {source.count(old)} times")
    return _load(ast.parse(source.replace(old, new)), rules)


def _load(tree: ast.Module, original: ModuleType) -> ModuleType:
    module = ModuleType(original.__name__)
    exec(compile(tree, original.__file__, "exec"), vars(module))
    return module


def _mutations(tree: ast.Module) -> Iterator[tuple[str, ast.expr, bool]]:
    for function in ast.walk(tree):
        if not isinstance(function, ast.FunctionDef):
            continue
        seen: list[str] = []
        keywords = {node.value: node.arg for node in ast.walk(function) if isinstance(node, ast.keyword)}
        for condition in _conditions(function):
            is_constant = isinstance(condition, ast.Constant)
            text = (is_constant and keywords.get(condition)) or ast.unparse(condition)
            seen.append(text)
            name = f"{function.name}: {text}" + (f" #{seen.count(text)}" if seen.count(text) > 1 else "")
            values = [not condition.value] if is_constant else [False, True]
            for value in values:
                yield f"{name} = {value}", condition, value


def _conditions(function: ast.FunctionDef) -> list[ast.expr]:
    """Return the smallest expressions whose truth matters, in the order of the source."""
    found: list[ast.expr] = []
    for node in ast.walk(function):
        match node:
            case ast.If(test=test) | ast.IfExp(test=test) | ast.While(test=test):
                found.append(test)
            case ast.comprehension(ifs=operands) | ast.BoolOp(values=operands):
                found += operands
            case ast.UnaryOp(op=ast.Not(), operand=operand):
                found.append(operand)
            case ast.Compare() | ast.Constant(value=bool()):
                found.append(node)
            case ast.Return(value=ast.expr() as value) if ast.unparse(function.returns) == "bool":
                found.append(value)
            case ast.Match():
                raise NotImplementedError(f"the cases in {function.name} would not be mutated")
    smallest = {node for node in found if not isinstance(node, ast.BoolOp | ast.UnaryOp)}
    return sorted(smallest, key=lambda node: (node.lineno, node.col_offset, node.end_col_offset))
