"""What the optimizers' parameters are called: as the modules call them, also when these have them no longer.

Tensor parallelism inside DDP takes its parameters out of the module at the first forward; the optimizer keeps them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor, nn

from keepstep.trainer.state.tensors import storage_key


class ParameterNames:
    """Remembers each parameter with the name that a module once had for it."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[Tensor, str]] = {}

    def of(
        self, parameters: Iterable[tuple[str, Tensor]], modules: Mapping[str, nn.Module]
    ) -> dict[int, str]:
        """id(parameter) -> name: the module's where one holds, or once held, the object or its bytes.

        `parameters`: with a name to fall back on.
        """
        parameters = list(parameters)
        if all(self._is_known(one) for _, one in parameters):
            return {id(one): self._known[id(one)][1] for _, one in parameters}
        by_id: dict[int, str] = {}
        by_storage: dict[tuple[Any, ...], str] = {}
        for prefix, module in modules.items():
            for name, held in module.named_parameters(prefix):
                by_id.setdefault(id(held), name)
                by_storage.setdefault(storage_key(held), name)
        names: dict[int, str] = {}
        known: dict[int, tuple[Tensor, str]] = {}
        for fallback, parameter in parameters:
            key = id(parameter)
            own = by_id.get(key) or by_storage.get(storage_key(parameter))
            if own is None and key in self._known and self._known[key][0] is parameter:
                own = self._known[key][1]
            if own is not None:
                known[key] = (parameter, own)
            names[key] = own or fallback
        self._known = known
        return names

    def _is_known(self, parameter: Tensor) -> bool:
        known = self._known.get(id(parameter))
        return known is not None and known[0] is parameter
