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


_BUILT_IN = {
    Treatment.VALUE: """builtins.range datetime decimal.Decimal fractions.Fraction numpy.dtype numpy.generic
        pathlib.PurePath pathlib._local.PurePath re.Pattern torch.device torch.dtype torch.layout torch.memory_format
        types.GenericAlias types.UnionType typing._Final typing.TypeVar typing.NewType typing.Union
        annotationlib.ForwardRef""",
    Treatment.SCRIPT_STATE: "torch.nn.modules.module.Module torch.amp.grad_scaler.GradScaler",
    Treatment.PROCESS_LOCAL: """keepstep builtins.PyCapsule builtins.property _abc _json _ctypes.CFuncPtr ctypes.CDLL
        _contextvars.Token concurrent.futures._base.Executor _multiprocessing multiprocessing.context.BaseContext
        multiprocessing.pool.Pool multiprocessing.synchronize logging.Handler logging.Manager os._Environ
        threading.Thread torch.Event torch.Stream torch._C._CudaEventBase torch._C._CudaStreamBase torch.Future
        torch._C.Future torch.BufferDict torch.ConcreteModuleType torch.ModuleDict torch.ParameterDict
        torch.ScriptMethod torch.ScriptObject torch.jit.ScriptFunction torch._C._distributed_c10d torch._dynamo
        torch._functorch torch._guards torch._inductor torch._library torch._ops torch.autograd.profiler torch.fx
        torch.library torch._C._DispatchModule torch._C._SafeKernelFunction torch.profiler
        torch.distributed._composable torch.distributed._composable_state torch.distributed.distributed_c10d
        torch.distributed.fsdp torch.distributed.device_mesh.DeviceMesh""",
    Treatment.IN_ANOTHER_PROCESS: """multiprocessing.connection._ConnectionBase multiprocessing.managers.BaseProxy
        multiprocessing.queues multiprocessing.pool.ApplyResult multiprocessing.pool.IMapIterator
        multiprocessing.shared_memory""",
}
_prefixes = {
    treatment: tuple(f"{name}." for name in _BUILT_IN.get(treatment, "").split()) for treatment in Treatment
}
#: By package: the attribute in which its objects cache what they compute. A read may fill it, which is no change.
CACHE_ATTRIBUTES: dict[str, str] = {}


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
