"""Replace a library's function in every module that has imported it. Must not import torch."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any


def replace_function(original: Callable[..., Any], replacement: Callable[..., Any]) -> None:
    """Bind `replacement` wherever a loaded module has `original` under its own name.

    Patching only the defining module would miss those that ran `from module import name` earlier, as
    `torch.distributed.device_mesh` does for `init_process_group`.
    """
    name = original.__name__
    for module in list(sys.modules.values()):
        if issubclass(type(module), ModuleType):
            # Bypass the attribute hooks of lazy modules, which would import them.
            variables = object.__getattribute__(module, "__dict__")
            if variables.get(name) is original:
                variables[name] = replacement
