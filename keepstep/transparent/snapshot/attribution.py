"""Names the variable behind a problem or an omission, and the library that it belongs to.

Kinds and rules write their advice for the author of the variable. A user cannot follow that for a library's variable,
so it is replaced here.
"""

from __future__ import annotations

import inspect
import sys
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from types import CodeType, FrameType, FunctionType, GeneratorType
from typing import Any, NamedTuple

from keepstep.transparent.problems import Problem, library_fix
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.images.comparison import format_path, routes
from keepstep.transparent.snapshot.images.fields import ProblemMeta
from keepstep.transparent.snapshot.images.nodes import HeapNode
from keepstep.transparent.snapshot.kinds.base import Scope
from keepstep.transparent.snapshot.modules import (
    class_location,
    is_user_namespace,
    library_of,
    namespace_of,
    type_name,
)
from keepstep.transparent.snapshot.rules import rule_for

_Route = list[tuple[int, Any]]


class _Author(NamedTuple):
    """The code that a variable or an attribute belongs to.

    Attributes:
        namespace: The globals of its module.
        name: Its class or function.
        is_argument: Whether the value may come from its caller.
    """

    namespace: dict[str, Any]
    name: str
    is_argument: bool = False


class WalkAttribution:
    """Words the findings of one walk. Use it only while the walk's objects are alive."""

    def __init__(self, root: int, node_at: Callable[[int], HeapNode], frames: Sequence[FrameType]) -> None:
        self._root = root
        self._node_at = node_at
        self._frames = frames

    def problems(self, found: Mapping[int, ProblemMeta], limit: int) -> list[Problem]:
        """Return up to `limit` problems, given the reason and the fix for each object's address."""
        problems = []
        for key, route in islice(routes(self._root, self._node_at, found).items(), limit):
            fix = found[key].fix
            author = self._author(key, route)
            if author and (library := library_of(author.namespace)):
                if_passed = f" If it comes from the script: {fix}" if author.is_argument else ""
                fix = library_fix(library, author.name) + if_passed
            problems.append(Problem(self._path(route), found[key].reason, fix))
        return problems

    def omissions(self, found: Mapping[int, str]) -> list[str]:
        """Return the text of each omission, given the reason for each object's address."""
        texts = []
        for key, route in routes(self._root, self._node_at, found).items():
            text = f"{self._path(route)}: {found[key]}"
            author = self._author(key, route)
            if author and (library := library_of(author.namespace)):
                text += f". {library_fix(library, author.name).removesuffix('.')}"
            texts.append(text)
        return texts

    def _path(self, route: _Route) -> str:
        return format_path([(self._node_at(holder), label) for holder, label in route])

    def _author(self, key: int, route: _Route) -> _Author | None:
        """Return the innermost author along a route, or None if the advice holds whoever that is.

        The standard library's objects only carry what others have put into them, so they are skipped.
        """
        obj, *holders = cpython.objects_at(array("Q", [key, *(holder for holder, _ in route)]))
        # A rule for a library's type is written for that library's users, and so is one for Keepstep's own.
        advised = type_name(type(obj)).partition(".")[0] if rule_for(type(obj)) else None
        for index in reversed(range(len(route))):
            author = self._author_of_step(holders[index], _variable_name(route[index:]))
            if author is None:
                continue
            if is_user_namespace(author.namespace):
                return author
            if library := library_of(author.namespace):
                return None if advised in (library, "keepstep") else author
        return None

    def _author_of_step(self, holder: Any, variable: str | None) -> _Author | None:
        if type(holder) is FunctionType:
            return _Author(holder.__globals__, f"{holder.__qualname__}()")
        if type(holder) is GeneratorType:
            frames = [holder.gi_frame] if holder.gi_frame else []
        elif type(holder) is Scope:
            frames = [frame for frame in self._frames if frame.f_code.co_qualname == holder.name]
        else:
            return _author_of_attribute(holder if issubclass(type(holder), type) else type(holder), variable)
        # If a script's main() calls a library's main(), only the variable tells them apart.
        frames = [frame for frame in frames if variable in frame.f_code.co_varnames] or frames
        if not frames:
            return None
        code = frames[0].f_code
        return _Author(frames[0].f_globals, f"{code.co_qualname}()", _is_parameter(variable, [code]))


def _variable_name(route: _Route) -> str | None:
    """Return the variable, slot or attribute that the first step of a route follows."""
    label = route[0][1]
    if label == ("attributes",) and len(route) > 1:  # the attribute dict has a node of its own
        label = route[1][1][-1]
    return label if type(label) is str else None


def _author_of_attribute(cls: type, attribute: str | None) -> _Author:
    """Return the most basic class whose methods use the attribute, since a script may subclass a library's class."""
    for base in reversed(cls.__mro__):
        methods = [value.__code__ for value in namespace_of(base).values() if type(value) is FunctionType]
        if any(attribute in code.co_names for code in methods):
            # Module keeps the buffers and hooks that its subclasses register.
            author = cls if type_name(base) == "torch.nn.modules.module.Module" else base
            return _class_author(author, is_argument=author is not base or _is_parameter(attribute, methods))
    # Other code has assigned it. A script would hardly choose a private name.
    return _class_author(cls, is_argument=attribute is None or not attribute.startswith("_"))


def _class_author(cls: type, *, is_argument: bool) -> _Author:
    module, name = class_location(cls)
    return _Author(namespace_of(sys.modules.get(module)), name, is_argument)


def _is_parameter(variable: str | None, functions: Iterable[CodeType]) -> bool:
    return variable is not None and any(
        variable.lstrip("_") in inspect.getargs(code).args for code in functions
    )
