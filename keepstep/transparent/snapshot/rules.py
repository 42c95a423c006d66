"""Rules for types whose state cannot be copied attribute by attribute."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from keepstep.errors import KeepstepError
from keepstep.patching.patches import Patches
from keepstep.transparent.snapshot.modules import type_name


class UncopyableError(KeepstepError):
    """Raised by `SnapshotRule.capture` for an object that a restore could not reproduce."""

    def __init__(self, reason: str, fix: str) -> None:
        super().__init__(f"{reason}. {fix}")
        self.reason = reason
        self.fix = fix


class SnapshotRule:
    """How to capture and restore the instances of one type and its subclasses.

    A restore calls `create` while it builds the objects, and `restore` once all of them are filled. Random
    number generators are set after that, so `restore` may draw from them.
    """

    #: Whether `capture` gives the same state for as long as the object lives. It is then called once.
    constant = False
    #: Whether `create` needs `existing`. The object then counts as one that a restore cannot build.
    needs_existing = False
    #: Whether `restore` runs after that of the other rules, as it does for random number generators.
    restores_last = False
    #: Whether the rule restores memory that arrays or tensors may view. See `memory_blocks`.
    has_memory = False
    #: Why the attributes that `capture` leaves out do not matter. Without a reason, they count as an omission.
    why_rest_is_left_out: str | None = None

    def applies(self, obj: Any) -> bool:
        """Return False to have this instance captured as if there were no rule."""
        return True

    def recorded_type(self, obj: Any) -> type:
        """Return the type to record for `obj`, which may be a stand-in for an object of another type."""
        return type(obj)

    def start_applying(self, obj: Any) -> bool:
        """Called if `applies` was False and `obj` holds something that cannot be captured.

        Return True if the rule applies to `obj` from now on.
        """
        return False

    def capture(self, obj: Any) -> object:
        """Return the object's state, without changing the object.

        The state is captured like any other value, so it may refer to the script's objects. Tuples of plain
        values and existing objects are the cheapest. Attributes that the type's own methods assign are not
        captured, and are reported as an omission unless they are in the state or are plain values. Those that
        a subclass or the script adds are captured.

        Raises:
            UncopyableError: If the object cannot be restored.
        """
        raise NotImplementedError

    def omission_reason(self, obj: Any) -> str | None:
        """After `capture`, return why a restore of `obj` is already known not to be exact, or None."""
        return None

    def memory_blocks(self, obj: Any) -> list[range]:
        """Return the addresses of the memory of an object that is no buffer itself. `restore` must not move it."""
        return []

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        """Return the object that will take on `state`. Mutable objects in `state` may still be empty.

        Args:
            cls: The type of the captured object.
            state: What `capture` returned.
            existing: This process's object of that type at the same path, if there is one.
        """
        return object.__new__(cls) if existing is None else existing

    def restore(self, obj: Any, state: Any) -> None:
        """Make the result of `create` take on `state`."""


class KeepOwn(SnapshotRule):
    """For objects that belong to the process: the replacement keeps the one that it has at the same path."""


_rules: dict[type | str, SnapshotRule] = {}
#: The functions that have registered rules by name. A child process that is not forked must call them too.
declaring_functions: list[Callable[[], None]] = []


def register_rule(cls: type | str, rule: SnapshotRule, patches: Patches | None = None) -> None:
    """Capture the instances of `cls` and of its subclasses by `rule`.

    Args:
        cls: The type, or its `module.qualname`, which needs no import. It may be a Keepstep class.
        rule: The rule. Register it in every process, before an instance is captured.
        patches: Those that the rule relies on. It is removed with them.
    """
    _rules[cls] = rule
    _nearest_rule.cache_clear()
    if patches is not None:
        patches.on_remove(functools.partial(_remove_rule, cls))


def _remove_rule(cls: type | str) -> None:
    _rules.pop(cls, None)
    _nearest_rule.cache_clear()


def base_with_rule(cls: type) -> type | None:
    """Return the nearest base class that has a rule."""
    return next((base for base in cls.__mro__ if base in _rules or type_name(base) in _rules), None)


@functools.cache
def _nearest_rule(cls: type) -> SnapshotRule | None:
    base = base_with_rule(cls)
    return None if base is None else _rules.get(base) or _rules[type_name(base)]


#: Returns the rule of the nearest base class that has one.
rule_for: Callable[[Any], SnapshotRule | None] = _nearest_rule
