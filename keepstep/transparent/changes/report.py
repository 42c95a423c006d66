"""Words the outcome of a merge for the user."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Any

from keepstep.inputs.secret_values import conceal
from keepstep.transparent.changes.storages import shape_of
from keepstep.transparent.changes.versions import ABSENT, node_of
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.nodes import HeapNode
from keepstep.transparent.snapshot.large_data.pools import loads

_MAX_VALUE_CHARS = 120
_NOT_SET = "not set"
_MODULE_PART = re.compile(r"\._(?:modules|parameters|buffers)\['(\w+)'\]")
_PENDING_VALUE = re.compile(r"<stack \d+>")


@dataclass(slots=True)
class ChangeReport:
    """One phrase for each value that took the new run's value, kept its saved one, or prevents the resume."""

    applied: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)
    refused: list[str] = field(default_factory=list)

    def apply(self, path: str, was: str, now: str) -> None:
        is_hidden = was == now or _may_be_secret(path, was, now)
        self.applied.append(_readable(path) + (" has changed" if is_hidden else f" was {was} and is {now}"))

    def restart_clock(self, path: str) -> None:
        """Note a new start time, without the value, which differs on every rank."""
        self.applied.append(f"{_readable(path)} is now a time in this job's setup")

    def keep(self, path: str, value: str, *, is_notable: bool = False) -> None:
        """Note that the new setup's value is not used. Private attributes are mostly timers and are left out."""
        if is_notable or "._" not in _readable(path):
            value = "its saved value" if _may_be_secret(path, value) else value
            self.kept.append(f"{_readable(path)} starts differently now, but continues with {value}")

    def refuse(self, reason: str) -> None:
        self.refused.append(_readable(reason))


def _may_be_secret(path: str, *values: str) -> bool:
    return any(conceal(path, value) != value for value in values if "'" in value or '"' in value)


def _readable(path: str) -> str:
    return _PENDING_VALUE.sub("<loop>", _MODULE_PART.sub(r".\1", path))


def is_definition(node: HeapNode) -> bool:
    """Return whether a node is code or an import. The edited file is listed in its place."""
    is_module = node.kind == "named" and not node.meta[1]
    return is_module or node.kind in ("class", "code", "function", "marker", "variables")


def plain_value(image: Image, child: Any) -> Any:
    """Return a child that is a number, a text or another immutable value, and otherwise ABSENT."""
    if (node := node_of(image, child)) is None:
        return child
    return loads(node.meta) if node.kind == "value" else ABSENT


def shown(image: Image, child: Any) -> str:
    """Describe a child in a few words."""
    node, value = node_of(image, child), plain_value(image, child)
    if node is None or value is not ABSENT:
        text = _NOT_SET if value is ABSENT else repr(value)
    elif node.kind == "marker":
        text = _NOT_SET if node.name == "empty" else "unused"
    elif (shape := shape_of(node)) is not None:
        form, details, requires_grad, _ = node.meta[0]
        layout = f"{details[0][0]} {list(shape)}" if form == "dense" else list(shape)
        text = f"a {'trainable ' if requires_grad else ''}{layout} tensor"
    elif node.name == "builtins.list" and not any(type(item) is list for item in node.children):
        text = repr(node.children[2:])
    else:
        text = (
            node.name if node.kind in ("class", "function", "named") else f"<{node.name.rpartition('.')[2]}>"
        )
    return text if len(text) <= _MAX_VALUE_CHARS else f"{text[:_MAX_VALUE_CHARS]}..."
