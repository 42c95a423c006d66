"""State that may change without being part of a snapshot. Every entry gives its reason.

An entry is safe only if a process that lacks the change computes the same results. A counter whose values are
keys in restored state is not: it belongs in `snapshot/interpreter/process.py`.
"""

from __future__ import annotations

import functools
import sys
from types import FunctionType

_COMPILER = "compiler state and caches: a replacement compiles again, for the sizes in snapshot/interpreter/compiler.py"
_CARRIED = "restored by snapshot/interpreter/process.py or snapshot/interpreter/settings.py"
_CONSOLE = "console output"
_TRACKER = "an experiment tracker's connection and buffers, which never feed back into training"
_CONNECTIONS = "connection pools and caches of file listings"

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
    "triton": _COMPILER,
    "sympy": _COMPILER,
    "mpmath": _COMPILER,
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
    "transformers.conversion_mapping._checkpoint_conversion_mapping_cache": "a table, built at the first save",
    "matplotlib.text._get_text_metrics_function": "a cache of the sizes of texts",
    "matplotlib.pyplot._backend_mod": "the backend that rcParams names, loaded at the first plot",
    "tqdm": _CONSOLE,
    "rich": _CONSOLE,
    "colorama": _CONSOLE,
    "tensorboardX": _TRACKER,
    "google.protobuf": "message classes, built on first use",
    "fsspec": _CONNECTIONS,
    "urllib3": _CONNECTIONS,
    "httpx": _CONNECTIONS,
    "filelock": "locks that this process holds",
    "psutil": "measurements of this process",
    "typing_extensions": "caches of type expressions",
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
    "typing._Final": "a type expression",
    "torch._ops.OperatorBase": "an operator and its dispatch cache",
    "torch._ops.OpOverloadPacket": "an operator and its dispatch cache",
    "torch.distributed.distributed_c10d.ProcessGroup": "a process group, which Keepstep rebuilds",
}


def exempt(name: str, reason: str) -> None:
    """Add a package, module or variable of an integration's library, before the script starts."""
    NAMES[name] = reason
    is_exempt_module.cache_clear()


@functools.cache
def is_exempt_module(name: str) -> bool:
    """Return whether the module `name`, or a package that contains it, is exempt."""
    if name in NAMES:
        return True
    package, _, _ = name.rpartition(".")
    if package:
        return is_exempt_module(package)
    return name in sys.stdlib_module_names and name not in WATCHED_STANDARD_MODULES


def is_made_on_first_use(name: str, value: object) -> bool:
    """Return whether a class gets this attribute with its first instance: tqdm's lock, or PyTorch's `step` wrapper."""
    if type(value) is getattr(sys.modules.get("tqdm.std"), "TqdmDefaultWriteLock", None):
        return True
    return name == "step" and type(value) is FunctionType and vars(value).get("hooked") is True


def is_special(name: object) -> bool:
    """Return whether the interpreter manages this variable, like `__warningregistry__` or `__slotnames__`."""
    return type(name) is not str or (name[:2] == "__" and name[-2:] == "__")
