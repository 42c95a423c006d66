"""The types whose treatment in a snapshot is declared by name. Integrations add those of their libraries."""

from __future__ import annotations

import enum
import functools
from collections.abc import Callable
from typing import Any

from keepstep.transparent.snapshot.modules import type_name


class Treatment(enum.Enum):
    """How a snapshot treats the instances of a type. If several apply, the first does."""

    VALUE = enum.auto()  # small and immutable: stored as its pickle
    IMMUTABLE = enum.auto()  # may be large: pickled once
    MOSTLY_CONSTANT = enum.auto()  # may be large: pickled whole, and checked for changes
    PICKLED = enum.auto()  # a Python class that wraps C state, and knows how to pickle it
    PICKLED_DATA = enum.auto()  # the same, and may be an item of a pool, like an image
    SCRIPT_STATE = enum.auto()  # an ordinary object, although its module is process-local
    # Machinery that each process builds for itself. What a script can change in it is in `kinds/torch_fields.py`.
    PROCESS_LOCAL = enum.auto()
    IN_ANOTHER_PROCESS = enum.auto()  # cannot be captured


#: The process-local types, by why the script cannot tell that a replacement keeps its own. What a script's subclass
#: assigns is captured in any case. `why_own_may_differ` has the exceptions.
_PROCESS_LOCAL = {
    "a recovery restores it by other means": """keepstep os._Environ logging.Manager _contextvars.Token
        torch.BufferDict torch.ModuleDict torch.ParameterDict""",
    "it is code, or is constant once it is built": """builtins.property _json torch.ConcreteModuleType
        multiprocessing.context.BaseContext torch.ScriptMethod torch.ScriptObject torch._library
        torch._ops torch.library torch._C._DispatchModule torch._C._SafeKernelFunction
        torch.distributed.device_mesh.DeviceMesh""",
    "it is derived from code, and `interpreter/compiler.py` restores what selects among graphs": """_abc torch._dynamo
        torch._functorch torch._guards torch._inductor torch.fx""",
    "it is a handle of native code, whose globals no snapshot has and only a drill checks": """builtins.PyCapsule
        _ctypes.CFuncPtr ctypes.CDLL""",
    "`interpreter/threads.py` restores or reports what it runs": "threading.Thread",
    "its pending results are problems, and only a drill checks what its workers remember": """
        concurrent.futures._base.Executor multiprocessing.pool.Pool""",
    "it only orders work, and an event's flag and a completed future's value are captured": """_multiprocessing
        multiprocessing.synchronize torch.Event torch.Stream torch._C._CudaEventBase torch._C._CudaStreamBase
        torch.Future torch._C.Future""",
    "it only produces output, and a profiler's position is captured": """logging.Handler torch.autograd.profiler
        torch.profiler""",
    "its collectives have ended at a commit point, and `kinds/torch_fields.py` has its settings": """
        torch._C._distributed_c10d torch.distributed._composable torch.distributed._composable_state
        torch.distributed.distributed_c10d torch.distributed.fsdp""",
}
# Packed weights and process groups.
_CONSTANT_CUSTOM_CLASSES = tuple(
    f"__torch__.torch.classes.{name}." for name in ("c10d", "mkldnn", "quantized", "rnn", "sparse", "xnnpack")
)

_BUILT_IN = {
    Treatment.VALUE: """builtins.range datetime decimal.Decimal fractions.Fraction numpy.dtype numpy.generic
        pathlib.PurePath pathlib._local.PurePath re.Pattern torch.device torch.dtype torch.layout torch.memory_format
        types.GenericAlias types.UnionType typing._Final typing.TypeVar typing.NewType typing.Union
        annotationlib.ForwardRef""",
    Treatment.SCRIPT_STATE: "torch.nn.modules.module.Module torch.amp.grad_scaler.GradScaler",
    Treatment.PROCESS_LOCAL: " ".join(_PROCESS_LOCAL.values()),
    Treatment.IN_ANOTHER_PROCESS: """multiprocessing.connection._ConnectionBase multiprocessing.managers.BaseProxy
        multiprocessing.queues multiprocessing.pool.ApplyResult multiprocessing.pool.IMapIterator
        multiprocessing.shared_memory""",
}
_prefixes = {
    treatment: tuple(f"{name}." for name in _BUILT_IN.get(treatment, "").split()) for treatment in Treatment
}
#: By package: the attribute in which its objects cache what they compute. A read may fill it, which is no change.
CACHE_ATTRIBUTES: dict[str, str] = {}


def why_own_may_differ(obj: Any) -> str | None:
    """Return the omission for a process-local object that holds data which the script can change and read."""
    name = type_name(type(obj))
    if name == "torch.ScriptObject":
        name = obj._type().qualified_name()
        holds_data = not name.startswith(_CONSTANT_CUSTOM_CLASSES)
    else:
        # The keys of other stores are in a server or a file.
        holds_data = name.startswith("torch.") and name.endswith(".HashStore")
    return f"the contents of this {name} cannot be read" if holds_data else None


def declare_types(treatment: Treatment, *names: str) -> None:
    """Apply `treatment` to the named types, to all types of the named modules, and to their subclasses.

    Call it in every process, before an instance is captured.
    """
    _prefixes[treatment] += tuple(f"{name}." for name in names)
    _first_treatment.cache_clear()


@functools.cache
def _first_treatment(cls: type) -> Treatment | None:
    names = [f"{type_name(base)}." for base in cls.__mro__]
    for treatment, prefixes in _prefixes.items():
        if any(name.startswith(prefixes) for name in names):
            return treatment
    return None


#: Returns the treatment that is declared for a class or one of its bases.
treatment_of: Callable[[Any], Treatment | None] = _first_treatment
