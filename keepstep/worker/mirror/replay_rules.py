"""`ReplayRule`: what an integration knows about a library's optimizer. Must not import torch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayRule:
    """Allows replays of an elementwise optimizer that keeps objects in its attributes. Trials still verify them.

    The functions get the script's optimizer. They also apply to a subclass, which does not count as elementwise.

    Attributes:
        stand_in_attributes: Returns the stand-in's values for those attributes that hold no state.
        why_unreplayable: Returns why the next update cannot be replayed, as a clause after the optimizer's name.
    """

    stand_in_attributes: Callable[[Any], dict[str, Any]]
    why_unreplayable: Callable[[Any], str | None]


RULES: dict[type, ReplayRule] = {}
_NO_RULE = ReplayRule(stand_in_attributes=lambda optimizer: {}, why_unreplayable=lambda optimizer: None)


def rule_for(optimizer: object) -> ReplayRule:
    """Return the rule of an optimizer's class or of its nearest base, or else a rule without any effect."""
    return next((RULES[cls] for cls in type(optimizer).__mro__ if cls in RULES), _NO_RULE)
