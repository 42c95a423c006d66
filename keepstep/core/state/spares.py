"""What is known of spares that have proven themselves, and of the links of their nodes. Values only."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True, kw_only=True)
class SpareMark:
    """When a spare last proved itself, since when it is being asked again, and its free memory then."""

    proven_s: float
    asked_s: float | None = None
    free_bytes: int = 0


@dataclass(slots=True, kw_only=True)
class LinkBook:
    """How nodes reach each other. `slow`: node -> where it was found too slow; `due_s`: node -> when it is
    measured again; `good`: nodes whose last measurement was good."""

    slow: dict[str, list[str]] = field(default_factory=dict)
    due_s: dict[str, float] = field(default_factory=dict)
    good: set[str] = field(default_factory=set)

    def forget(self, node: str) -> None:
        """It is lost: should it come back, its link is as unknown as that of a new node."""
        self.slow.pop(node, None)
        self.due_s.pop(node, None)
        self.good.discard(node)
