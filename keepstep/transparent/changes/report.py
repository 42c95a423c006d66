"""The changes that a merge makes, and their wording for the user."""

from __future__ import annotations

import enum
import re
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from torch.optim import Optimizer

from keepstep.inputs.secret_values import conceal
from keepstep.transparent.changes.storages import shape_of
from keepstep.transparent.changes.versions import ABSENT, NodeVersions, name_of, node_of
from keepstep.transparent.snapshot.images.fields import BoxChildren, ImportLocation, TensorMeta
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.nodes import BOXES, HeapNode
from keepstep.transparent.snapshot.large_data.pools import loads

_MAX_VALUE_CHARS = 120
_NOT_SET = "not set"
_MODULE_PART = re.compile(r"\._(?:modules|parameters|buffers)\['(\w+)'\]")
_PENDING_VALUE = re.compile(r"<stack \d+>")


#: The key of an object in the saved image, and the label of its child, or None for the whole object.
Place = tuple[int, Any]


class ChangeKind(enum.Enum):
    """What a merge has found at a place."""

    VALUE = enum.auto()  # which the old run never changed
    CODE = enum.auto()
    CLOCK = enum.auto()
    RANGE = enum.auto()  # of a running loop
    RATE = enum.auto()  # which training has changed too


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingChange:
    """A place that takes a new value.

    Attributes:
        name: The last name on its path.
        text: The phrase for the user.
        was: The old setup's value, or ABSENT unless that is immutable. `now` is the new setup's.
        has_text: Whether the new value is a text or a path, or a container with one.
        is_new: Whether the old script had no such variable.
    """

    kind: ChangeKind
    holder: NodeVersions
    label: Any
    name: str
    text: str
    was: Any = ABSENT
    now: Any = ABSENT
    has_text: bool = False
    is_new: bool = False

    @property
    def place(self) -> Place:
        return self.holder.saved, self.label

    @property
    def is_named(self) -> bool:
        """Whether the place itself has a name, unlike an item of a list."""
        return name_of(self.label) is not None

    def labels(self) -> list[Any]:
        """Return the labels from the root to the place."""
        return [*self.holder.labels(), *([] if self.label is None else [self.label])]

    def names(self) -> list[str]:
        """Return the names of the variables, attributes and keys on the path."""
        return [name for name in map(name_of, self.labels()) if name is not None]


@dataclass(slots=True)
class ChangeReport:
    """One phrase for each value that took the new run's value, kept its saved one, or prevents the resume."""

    applied: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)
    refused: list[str] = field(default_factory=list)

    def keep(self, path: str, value: str, *, is_notable: bool = False) -> None:
        """Note that the new setup's value is not used. Private attributes are mostly timers and are left out."""
        if is_notable or "._" not in readable(path):
            value = "its saved value" if _may_be_secret(path, value) else value
            self.kept.append(f"{readable(path)} starts differently now, but continues with {value}")

    def refuse(self, reason: str) -> None:
        self.refused.append(readable(reason))


class RateReport:
    """Logs the learning rates of the saved step and of the next, which the script may still set as it likes."""

    def __init__(self, optimizer: Optimizer, log: Callable[[str], None]) -> None:
        self._optimizer = weakref.ref(optimizer)
        self._log = log
        self._before: str | None = _rates(optimizer)

    def before_update(self, optimizer: Optimizer) -> None:
        """Call at each commit point after the resume."""
        if self._before is not None and optimizer is self._optimizer():
            self._log(
                f"the learning rate was {self._before} in the saved step, and is {_rates(optimizer)} in the next"
            )
            self._before = None


def _rates(optimizer: Optimizer) -> str | None:
    rates: list[Any] = [group.get("lr") for group in optimizer.param_groups]
    return (
        " / ".join(dict.fromkeys(f"{float(rate):.6g}" for rate in rates if hasattr(rate, "__float__")))
        or None
    )


def describe(path: str, was: str, now: str) -> str:
    """Return the phrase for a changed value."""
    is_hidden = was == now or _may_be_secret(path, was, now)
    return readable(path) + (" has changed" if is_hidden else f" was {was} and is {now}")


def _may_be_secret(path: str, *values: str) -> bool:
    return any(conceal(path, value) != value for value in values if "'" in value or '"' in value)


def readable(path: str) -> str:
    """Return a path as the script would spell it."""
    return _PENDING_VALUE.sub("<loop>", _MODULE_PART.sub(r".\1", path))


def is_definition(node: HeapNode) -> bool:
    """Return whether a node is code or an import. The edited file is listed in its place."""
    is_module = node.kind == "named" and not ImportLocation.of(node).qualname
    return is_module or node.kind in ("class", "code", "function", "marker", "variables")


def plain_value(image: Image, child: Any) -> Any:
    """Return a child that is a number, a text or another immutable value, and otherwise ABSENT."""
    if (node := node_of(image, child)) is None:
        return child
    return loads(node.meta) if node.kind == "value" else ABSENT


def _is_list_of_plain_values(node: HeapNode) -> bool:
    is_list = node.kind in BOXES and node.name == "builtins.list"
    return is_list and not any(type(child) is list for child in node.children)


def shown(image: Image, child: Any) -> str:
    """Describe a child in a few words."""
    node, value = node_of(image, child), plain_value(image, child)
    if node is None or value is not ABSENT:
        text = _NOT_SET if value is ABSENT else repr(value)
    elif node.kind == "marker":
        text = _NOT_SET if node.name == "empty" else "unused"
    elif (shape := shape_of(node)) is not None:
        meta = TensorMeta.of(node)
        layout = f"{meta.geometry.dtype} {list(shape)}" if meta.form == "dense" else list(shape)
        text = f"a {'trainable ' if meta.requires_grad else ''}{layout} tensor"
    elif _is_list_of_plain_values(node):
        text = repr(BoxChildren.of(node).items)
    else:
        text = (
            node.name if node.kind in ("class", "function", "named") else f"<{node.name.rpartition('.')[2]}>"
        )
    return text if len(text) <= _MAX_VALUE_CHARS else f"{text[:_MAX_VALUE_CHARS]}..."
