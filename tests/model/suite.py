"""What every model provides to the tests and to `python -m tests.model`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from tests.model.explore import Model


@dataclass(frozen=True)
class Mutant:
    """A small world that needs a rule, the expected violation, and the model's options that disable the rule.

    A `slow` one is searched only with --full. The tests replay its saved counterexample (tests/model/traces).
    """

    world: Any
    expected: str
    options: Mapping[str, Any] = field(default_factory=dict)
    slow: bool = False


@dataclass(frozen=True)
class Suite:
    """A model, called as `model(world, **options)`, with its worlds and mutants by name."""

    model: Callable[..., Model]
    quick: Mapping[str, Any]
    full: Mapping[str, Any]
    mutants: Mapping[str, Mutant]

    def mutated(self, name: str) -> Model:
        mutant = self.mutants[name]
        return self.model(mutant.world, **mutant.options)
