"""Traits of an optimizer that only its earlier steps reveal. A snapshot carries them to a replacement.

An optimizer may have *hidden parameters*: keys of its `state` that are in none of its groups. DeepSpeed's ZeRO, for
example, shows it one group per `step()`. And its update may communicate, as Muon's does on shards.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from torch import Tensor
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

# An optimizer, its parameters if it has ever hidden some, and whether its updates are deferred.
OptimizerTraits = tuple[Optimizer, tuple[Tensor, ...] | None, bool]

_PARAMETERS = operator.itemgetter("params")
# References would keep discarded parameters alive.
_parameter_ids: WeakIdKeyDictionary = WeakIdKeyDictionary()
_deferring: WeakIdKeyDictionary = WeakIdKeyDictionary()


def grouped_parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters that a step would update now."""
    return list(chain.from_iterable(map(_PARAMETERS, optimizer.param_groups)))


def gradients_of(parameters: Iterable[Tensor]) -> Iterator[Tensor]:
    """Yield the gradients that the parameters have."""
    for parameter in parameters:
        # Megatron uses the second attribute for a gradient whose dtype differs from its parameter's.
        for gradient in (parameter.grad, getattr(parameter, "decoupled_grad", None)):
            if gradient is not None:
                yield gradient


def hides_parameters(optimizer: Optimizer) -> bool:
    """Return whether `note_parameters` has ever found a hidden parameter."""
    return optimizer in _parameter_ids


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters, including hidden ones. Their order does not depend on which are hidden."""
    if (ids := _parameter_ids.get(optimizer)) is None:
        return grouped_parameters(optimizer)
    present = _present(optimizer)
    return [present[key] for key in ids if key in present]


def _present(optimizer: Optimizer) -> dict[int, Tensor]:
    keys = [key for key in list(optimizer.state) if isinstance(key, Tensor)]
    return {id(parameter): parameter for parameter in (*keys, *grouped_parameters(optimizer))}


def note_parameters(optimizer: Optimizer) -> None:
    """Look for hidden parameters. Call only before a capture, so that an update never renames a tensor."""
    ids = _parameter_ids.get(optimizer)
    if ids is None:
        grouped = set(map(id, grouped_parameters(optimizer)))
        if grouped.issuperset(map(id, optimizer.state)) or grouped.issuperset(_present(optimizer)):
            return
    present = _present(optimizer)
    _parameter_ids[optimizer] = [key for key in dict.fromkeys([*(ids or ()), *present]) if key in present]


def defer_updates(optimizer: Optimizer) -> None:
    """Defer the later updates of an optimizer whose update has issued a collective, or calls back the script."""
    _deferring[optimizer] = True


def defers_update(optimizer: Optimizer) -> bool:
    """Return whether the update runs after the commit point has ended, as the start of the next step segment.

    A recovery cannot begin within a commit point's update, so a collective there would wait forever for a lost rank.
    """
    return optimizer in _deferring


def describe(optimizers: Iterable[Optimizer]) -> list[OptimizerTraits]:
    """Return the traits of those optimizers that have any, for the heap to capture."""
    return [
        (optimizer, tuple(parameters_of(optimizer)) if hides else None, defers_update(optimizer))
        for optimizer in optimizers
        if (hides := hides_parameters(optimizer)) or defers_update(optimizer)
    ]


def adopt(described: Sequence[OptimizerTraits]) -> None:
    """Replace what the warm-up has learned with a restored result of `describe`."""
    _parameter_ids.clear()
    _deferring.clear()
    for optimizer, parameters, defers in described:
        if defers:
            defer_updates(optimizer)
        if parameters is not None:
            _parameter_ids[optimizer] = list(map(id, parameters))
            for parameter in parameters:
                optimizer.state.setdefault(parameter, {})  # its values arrive with the tensors
