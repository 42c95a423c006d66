"""Name optimizer parameters after their modules, even once a module no longer holds them.

Tensor parallelism inside DDP removes the parameters from the module in the first forward pass, but the
optimizer keeps them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor, nn

from keepstep.worker.tensors.tensors import storage_key


class ParameterNames:
    """A cache of the name that each parameter had in its module."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[Tensor, str]] = {}

    def of(
        self, parameters: Iterable[tuple[str, Tensor]], modules: Mapping[str, nn.Module]
    ) -> dict[int, str]:
        """Map id(parameter) to its name in the module that holds, or once held, the parameter or its storage.

        Args:
            parameters: Pairs of a fallback name and a parameter.
        """
        parameters = list(parameters)
        if all(self._is_known(one) for _, one in parameters):
            return {id(one): self._known[id(one)][1] for _, one in parameters}
        by_id: dict[int, str] = {}
        by_storage: dict[tuple[Any, ...], str] = {}
        for prefix, module in modules.items():
            for name, candidate in module.named_parameters(prefix):
                by_id.setdefault(id(candidate), name)
                by_storage.setdefault(storage_key(candidate), name)
        names: dict[int, str] = {}
        known: dict[int, tuple[Tensor, str]] = {}
        for fallback, parameter in parameters:
            key = id(parameter)
            module_name = by_id.get(key) or by_storage.get(storage_key(parameter))
            if module_name is None and key in self._known and self._known[key][0] is parameter:
                module_name = self._known[key][1]
            if module_name is not None:
                known[key] = (parameter, module_name)
            names[key] = module_name or fallback
        self._known = known
        return names

    def _is_known(self, parameter: Tensor) -> bool:
        known = self._known.get(id(parameter))
        return known is not None and known[0] is parameter
