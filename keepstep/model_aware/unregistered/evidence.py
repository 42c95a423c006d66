"""`TrainingEvidence`: which values are known to reach an update, from the source of the loop.

`Dataflow` asks what may affect training, and takes any unknown call for a yes. A recovery fails if it loses a value that
this module names, so here any doubt is a no. Statements are followed in order, and user functions anew at each call.

A value is identified by its location: `name`, or `name.attribute` for an attribute or a string-keyed item. Other items
share the location of their container. All registered modules share the root `MODEL`, without the names of submodules.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import CodeType
from typing import NamedTuple

from keepstep.model_aware.unregistered.dataflow import Sources

MODEL = "<model>"
MAX_CALLS = 500
_WEIGHTS = "<weights>"
_READS_WEIGHTS = re.compile(r"(named_)?parameters|state_dict")
_AVERAGES = re.compile(r"(_foreach_)?(add|lerp)_")
_ADDS_ITEM = re.compile(r"append|add|setdefault|update")
_ORDERINGS = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)

Origins = frozenset[str]  # the locations from whose values at the start of the iteration a value is computed
_NONE: Origins = frozenset()


@dataclass(slots=True)
class _Branch:
    """An `if` statement, with the locations that its test reads and that its blocks assign."""

    node: ast.If
    tested: set[str]
    assigned: set[str] = field(default_factory=set)

    @property
    def tests_own_result(self) -> bool:
        """Whether it has the form of a cache or of a lazy initialization, which a replacement fills by itself."""
        return not self.tested.isdisjoint(self.assigned)


class _Call(NamedTuple):
    """A call that is being followed. `aliases` has the locations of the arguments, by parameter."""

    number: int
    code: CodeType
    aliases: dict[str, str]


class TrainingEvidence:
    """Follows one iteration of `loop`.

    Args:
        functions: The user functions that a key of `Dataflow` may run.
        models: The variables that hold a registered module.
        optimizers: Those that hold an optimizer or a scheduler.

    Attributes:
        trains: The locations that reach `backward()`, an optimizer's `step()` or its parameter groups.
        averages: Those that are updated in place with the weights.
        assigners: For each variable outside the called functions, the code that assigns it. None stands for the loop.
    """

    def __init__(
        self,
        loop: ast.For | ast.While,
        functions: Mapping[str, Iterable[CodeType]],
        sources: Sources,
        *,
        models: Collection[str] = (),
        optimizers: Collection[str] = (),
    ) -> None:
        self.trains: set[str] = set()
        self.averages: set[str] = set()
        self.assigners: dict[str, set[CodeType | None]] = defaultdict(set)
        self._functions = functions
        self._sources = sources
        self._models = models
        self._optimizers = optimizers
        self._origins: dict[str, Origins] = {}
        self._controls = _NONE
        self._calls: list[_Call] = []
        self._call_count = 0
        self._branches: list[_Branch] = []
        self._assigned_in: dict[str, list[tuple[_Branch, ...]]] = defaultdict(list)
        self._run(loop.body)
        # What one iteration leaves in a location, the next one trains on.
        while later := {one for used in self.trains for one in self._origins.get(used, ())} - self.trains:
            self.trains |= later

    def is_cache(self, location: str) -> bool:
        """Return whether a location is assigned only in branches that test what they assign."""
        places = self._assigned_in.get(location, ())
        return bool(places) and all(any(branch.tests_own_result for branch in place) for place in places)

    def guards_other_state(self, name: str) -> bool:
        """Return whether a variable says that something else was set up, which restoring it alone would skip."""
        for branch in (branch for place in self._assigned_in.get(name, ()) for branch in place):
            statements = [*branch.node.body, *branch.node.orelse]
            if name not in branch.tested or (len(statements) == 1 and not isinstance(statements[0], ast.If)):
                continue
            tests = [node for node in ast.walk(branch.node.test) if isinstance(node, ast.Compare)]
            if not any(isinstance(operator, _ORDERINGS) for test in tests for operator in test.ops):
                return True
            # `if loss < best:` may save a checkpoint and reset a counter. `if length > cached:` builds a table.
            for node in (node for statement in statements for node in ast.walk(statement)):
                is_other = isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) != name
                if is_other and any(isinstance(part, ast.Call) for part in ast.walk(node)):
                    return True
        return False

    def _location(self, node: ast.AST) -> str:
        match node:
            case ast.Name(name) if self._calls and _is_local(name, self._calls[-1].code):
                call = self._calls[-1]
                return call.aliases.get(name) or f"{call.number}:{name}"
            case ast.Name(name):
                return MODEL if name in self._models else name
            case ast.Attribute(base, name) | ast.Subscript(base, ast.Constant(str(name))):
                owner = self._location(base)
                return owner and f"{MODEL if owner.startswith(MODEL) else owner}.{name}"
            case ast.Subscript(base):
                return self._location(base)
        return ""

    def _value(self, *nodes: ast.AST) -> Origins:
        found = _NONE
        for node in nodes:
            if isinstance(node, ast.Call):
                found |= self._call(node)
            elif isinstance(node, ast.Name | ast.Attribute | ast.Subscript):
                found |= self._read(node)
            elif isinstance(node, ast.comprehension):
                self._assign(node.target, self._value(node.iter))
            elif isinstance(node, ast.ListComp | ast.SetComp | ast.GeneratorExp):
                found |= self._value(*node.generators, node.elt)
            elif isinstance(node, ast.NamedExpr):
                self._assign(node.target, self._value(node.value))
                found |= self._read(node.target)
            elif not isinstance(node, ast.Lambda):
                found |= self._value(*ast.iter_child_nodes(node))
        return found

    def _read(self, node: ast.Name | ast.Attribute | ast.Subscript) -> Origins:
        if not (location := self._location(node)):
            return self._value(*ast.iter_child_nodes(node))
        found = self._value(node.slice) if isinstance(node, ast.Subscript) else _NONE
        if location in self._origins:
            return found | self._origins[location]
        # An attribute of a result, such as `output.loss`, is computed like that result.
        return found | self._origins.get(location.partition(".")[0], {location})

    def _assign(self, target: ast.expr, origins: Origins) -> None:
        if isinstance(target, ast.Tuple | ast.List):
            for item in target.elts:
                self._assign(item.value if isinstance(item, ast.Starred) else item, origins)
            return
        origins |= self._controls
        if isinstance(target, ast.Name) and self._calls:
            self._calls[-1].aliases.pop(target.id, None)
        if isinstance(target, ast.Subscript):
            owner = self._value(target.value)
            if any(one.endswith(".param_groups") for one in owner):
                self.trains |= origins
            if self._location(target) == self._location(target.value):
                origins |= owner  # the other items stay
        if location := self._location(target):
            self._origins[location] = origins
            self._note_change(location)
            if isinstance(target, ast.Name) and location == target.id:
                self.assigners[location].add(self._calls[-1].code if self._calls else None)

    def _note_change(self, location: str) -> None:
        self._assigned_in[location].append(tuple(self._branches))
        for branch in self._branches:
            branch.assigned.add(location)

    def _call(self, node: ast.Call) -> Origins:
        function = node.func
        receiver = function.value if isinstance(function, ast.Attribute) else function
        name = function.attr if isinstance(function, ast.Attribute) else getattr(function, "id", "")
        owner = self._location(receiver)
        arguments: dict[int | str | None, ast.expr] = dict(enumerate(node.args))
        arguments |= {keyword.arg: keyword.value for keyword in node.keywords}
        values = {key: self._value(argument) for key, argument in arguments.items()}
        of_receiver = self._value(receiver)
        inputs = of_receiver.union(*values.values())
        if name == "backward" or (name == "step" and owner in self._optimizers):
            self.trains |= inputs | self._controls
        elif _READS_WEIGHTS.fullmatch(name) and owner.startswith(MODEL):
            return inputs | {_WEIGHTS}
        elif name == "update_parameters" or (_AVERAGES.fullmatch(name) and _WEIGHTS in inputs):
            self.averages |= values.get(0, _NONE) if name.startswith("_foreach") else of_receiver
        elif _ADDS_ITEM.fullmatch(name) and owner:
            self._note_change(owner)
        codes = list(self._functions.get(name if receiver is function else f".{name}", ()))
        results = [self._enter(code, owner, arguments, values) for code in codes]
        # A function such as `lambda x: x * scale` passes on more than its arguments.
        return inputs.union(*results)

    def _enter(
        self,
        code: CodeType,
        owner: str,
        arguments: Mapping[int | str | None, ast.expr],
        values: Mapping[int | str | None, Origins],
    ) -> Origins:
        """Follow a call of a user function on the object at `owner`, and return the origins of its result."""
        if self._call_count >= MAX_CALLS or any(call.code is code for call in self._calls):
            return _NONE
        self._call_count += 1
        call = _Call(self._call_count, code, {})
        parameters = list(code.co_varnames[: code.co_argcount])
        if parameters[:1] == ["self"]:
            call.aliases[parameters.pop(0)] = owner
        for key, argument in arguments.items():
            parameter = parameters[key] if isinstance(key, int) and key < len(parameters) else key
            call.aliases[str(parameter)] = self._location(argument)
            self._origins[f"{call.number}:{parameter}"] = values[key]
        self._calls.append(call)
        self._run(self._sources.body(code))
        self._calls.pop()
        prefix = f"{call.number}:"
        result = self._origins.get(f"{prefix}return", _NONE)
        self._origins = {key: found for key, found in self._origins.items() if not key.startswith(prefix)}
        return result

    def _run(self, statements: Sequence[ast.AST]) -> None:
        for index, node in enumerate(statements):
            match node:
                case ast.If(test, [*_, ast.Return()] as body, []):  # it guards the rest of the function
                    rest = [one for one in statements[index + 1 :] if isinstance(one, ast.stmt)]
                    self._branch(ast.If(test, body, rest))
                    return
                case ast.If():
                    self._branch(node)
                case ast.Assign([ast.Tuple(targets)], ast.Tuple(items)) if len(targets) == len(items):
                    for item, origins in zip(targets, [self._value(one) for one in items], strict=True):
                        self._assign(item, origins)
                case ast.Assign(targets, value):
                    self._assign(ast.Tuple(targets), self._value(value))
                case ast.AugAssign(target, _, value):
                    self._assign(target, self._value(target, value))
                case ast.AnnAssign(target, _, ast.expr() as value) | ast.withitem(
                    value, ast.expr() as target
                ):
                    self._assign(target, self._value(value))
                case ast.For():
                    self._assign(node.target, self._value(node.iter))
                    self._run([*node.body, *node.orelse])
                case ast.Return(ast.expr() as value) if self._calls:
                    result = f"{self._calls[-1].number}:return"
                    # The caller's `loss, average = step()` would mix the items of a tuple.
                    origins = self._value(value) | self._controls
                    is_mixed = isinstance(value, ast.Tuple | ast.Dict)
                    self._origins[result] = _NONE if is_mixed else origins
                case ast.expr():
                    self._value(node)
                case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                    pass
                case _:
                    self._run(list(ast.iter_child_nodes(node)))

    def _branch(self, node: ast.If) -> None:
        controls = self._controls
        self._controls = controls | self._value(node.test)
        self._branches.append(_Branch(node, set(filter(None, map(self._location, ast.walk(node.test))))))
        before = self._origins.copy()
        self._run(node.body)
        taken, self._origins = self._origins, before
        self._run(node.orelse)
        skipped = self._origins
        for location in taken.keys() | skipped.keys():
            start = frozenset({location})
            skipped[location] = taken.get(location, start) | skipped.get(location, start)
        self._branches.pop()
        self._controls = controls


def _is_local(name: str, code: CodeType) -> bool:
    return name in code.co_varnames or name in code.co_cellvars


def locations_of(path: str, models: Collection[str]) -> set[str]:
    """Return the locations that stand for the value at an `objects.Path`'s text."""
    location = re.sub(r"\[[^\]]*\]", "", re.sub(r"\['([^']*)'\]", r".\1", path))
    root, _, rest = location.partition(".")
    if root in models:
        return {f"{MODEL}.{rest.rpartition('.')[2]}"} if rest else set()
    # The walker names a generator that a callable carries, whereas the source only calls the callable.
    return {location, re.sub(r"\.(__self__|__defaults__|args|keywords|bit_generator)\b.*", "", location)}
