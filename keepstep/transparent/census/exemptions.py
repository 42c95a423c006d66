"""State that may change without being part of a snapshot. Every entry gives its reason.

An entry is safe only if a process that lacks the change computes the same results. A counter whose values are
keys in restored state is not: it belongs in `snapshot/interpreter/process.py`.
"""

from __future__ import annotations

import functools
import sys
from types import FunctionType

from keepstep.transparent.snapshot.kinds.selected_variables import REPLACED_METHODS
from keepstep.transparent.snapshot.modules import type_name

_COMPILER = "compiler state and caches: a replacement compiles again, for the sizes in snapshot/interpreter/compiler.py"
_CARRIED = "restored by snapshot/interpreter/process.py or snapshot/interpreter/settings.py"
_CONSOLE = "console output"

# Packages, modules and single variables (`module.name`, `module.Class.name`).
NAMES = {
    "keepstep": "belongs to the worker process",
    "__main__": "always part of the snapshot",
    "__mp_main__": "another name of __main__",
    "torch._dynamo": _COMPILER,
    "torch._inductor": _COMPILER,
    "torch._functorch": _COMPILER,
    "torch._export": _COMPILER,
    "torch._subclasses": _COMPILER,
    "torch._guards": _COMPILER,
    "torch._decomp": _COMPILER,
    "torch._higher_order_ops": _COMPILER,
    "torch.autograd.function.AUTOGRAD_FUNCTION_COUNTER": "numbers the classes that the compiler defines, for its logs",
    "torch.compiler": _COMPILER,
    "torch.fx": _COMPILER,
    "torch.utils._sympy": _COMPILER,
    "torch.jit": _COMPILER,
    "torch._jit_internal": _COMPILER,
    "torch._ops": "operators, looked up on first use",
    "torch.ops": "operators, looked up on first use",
    "torch._library": "the operator registry",
    "torch.library": "the operator registry",
    "torch.distributed.tensor._redistribute._planner_cache": "redistribution plans, made on first use",
    "torch._logging": _CONSOLE,
    "torch.utils._stats": "call counters for debugging",
    "torch.distributed.distributed_c10d": "process groups, which Keepstep rebuilds",
    "torch.distributed.optim.zero_redundancy_optimizer.ZeroRedundancyOptimizer._sync_params": "Keepstep's hook",
    "torch.utils.hooks.RemovableHandle.next_id": _CARRIED,
    "torch._GLOBAL_DEVICE_CONTEXT": _CARRIED,
    "numpy._core._multiarray_umath._extobj_contextvar": _CARRIED,
    "numpy._core.printoptions.format_options": _CARRIED,
    **{
        f"torch.{device}.{name}": "calls that are queued for a kind of device that is not in use"
        for device in ("cuda", "xpu", "mtia")
        for name in ("_lazy_seed_tracker", "_queued_calls")
    },
    "torch.multiprocessing": "handles of this process's shared memory",
}

# The standard library holds caches, the import machinery, logging, warning registries and handles of the
# process. Its settings are in snapshot/interpreter/settings.py. These modules are the exceptions.
WATCHED_STANDARD_MODULES = frozenset({"random", "builtins"})

# Attributes of any function or object.
ATTRIBUTES = {"__dynamo_disable": "the wrapper that torch builds for a function at its first call"}

# Instances of these classes and their subclasses.
CLASSES = {
    "_abc._abc_data": "a cache of subclass checks",
    "logging.Filterer": "loggers and their handlers",
    "logging.Manager": "loggers and their handlers",
    "_io._IOBase": "a file of this process",
    "threading.Thread": "a thread of this process",
    "threading.Condition": "a lock",
    "_weakrefset.WeakSet": "a registry of this process's objects",
    "weakref.ReferenceType": "does not own its target",
    "weakref.finalize": "clean-up of this process's objects",
    "_frozen_importlib.ModuleSpec": "the import machinery",
    "builtins.lazy_import": "the import machinery",
    "typing._Final": "a type expression",
    "torch._ops.OperatorBase": "an operator and its dispatch cache",
    "torch._ops.OpOverloadPacket": "an operator and its dispatch cache",
    "torch.distributed.distributed_c10d.ProcessGroup": "a process group, which Keepstep rebuilds",
}

_made_on_first_use: set[str] = set()


def exempt(name: str, reason: str) -> None:
    """Add a package, module or variable of an integration's library, before the script starts."""
    NAMES[name] = reason
    is_exempt_module.cache_clear()


def exempt_instances(class_name: str, reason: str) -> None:
    """Add a class of an integration's library, as `module.qualname`."""
    CLASSES[class_name] = reason


def exempt_first_use(class_name: str) -> None:
    """Let any class gain an attribute of this type, such as a lock that its first instance creates."""
    _made_on_first_use.add(class_name)


@functools.cache
def is_exempt_module(name: str) -> bool:
    """Return whether the module `name`, or a package that contains it, is exempt."""
    if name in NAMES:
        return True
    package, _, _ = name.rpartition(".")
    if package:
        return is_exempt_module(package)
    return name in sys.stdlib_module_names and name not in WATCHED_STANDARD_MODULES


def has_exempt_objects(module: str) -> bool:
    """Return whether the values of a module and the instances of its classes are exempt, wherever they are.

    A snapshot holds the script's variables, but not an object of the script that only a library holds.
    """
    return module != "__main__" and is_exempt_module(module)


def is_made_on_first_use(name: str, value: object) -> bool:
    """Return whether a class gets this attribute with its first instance, like PyTorch's `step` wrapper."""
    if type_name(type(value)) in _made_on_first_use or (
        type(value) is FunctionType and value in REPLACED_METHODS
    ):
        return True
    return name == "step" and type(value) is FunctionType and vars(value).get("hooked") is True


def is_special(name: object) -> bool:
    """Return whether the interpreter manages this variable, like `__warningregistry__` or `__slotnames__`."""
    return type(name) is not str or (name[:2] == "__" and name[-2:] == "__")
