"""Has torchtitan's wrappers capture their CUDA graphs again after a recovery. `recapture.py` has the mechanism."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from types import ModuleType
from typing import Any, NamedTuple

from keepstep.patching.declarations import Adapter, Integration, require_attributes
from keepstep.patching.patches import Patches
from keepstep.transparent import library_limits

_GRADIENTS = "_captured_parameter_gradients"
# A wrapper's `teardown` names all that depends on its graph. A new capture needs only the first four to be dropped.
_KNOWN_IN_TEARDOWN = frozenset(
    f"""_graph _args _output {_GRADIENTS}
    _gradient_state _non_tensor_inputs _static_input_addresses clear grad super teardown""".split()
)
_MANAGERS_OWN = ("_graph_pool", "_dummy_graph", "all_annotations")


class _Release(NamedTuple):
    """The names in one release: a module of `torchtitan.distributed`, its manager, and the stem of its classes."""

    module: str
    manager: str
    stem: str


_RELEASES = {
    "0.3": _Release(module="cudagraph", manager="_manager", stem="CUDAGraph"),
    "0.4": _Release(module="cuda_graph", manager="cuda_graph_manager", stem="CUDAGraph"),
    "0.5": _Release(module="accelerator_graph", manager="accelerator_graph_manager", stem="AcceleratorGraph"),
}


def _install(release: _Release, module: ModuleType, patches: Patches) -> None:
    from keepstep.transparent.recapture import GraphWrappers, ProcessLocalAttribute

    manager = getattr(module, release.manager)
    base = getattr(module, f"{release.stem}Wrapper")
    require_attributes(type(manager), "_initialized", "_stream", "_graph_pool", "_dummy_graph")
    _require_known(base, "_graph", "_args", "_output", "_warmup_remaining")
    wrappers = GraphWrappers(
        countdown="_warmup_remaining",
        renew_pool=functools.partial(_renew_pool, manager),
        gradients_of=_gradients_of,
    )
    classes = [base]
    if with_gradients := getattr(module, f"_ForwardBackward{release.stem}Wrapper", None):
        gradient_state = getattr(module, f"_{release.stem}GradientState")
        _require_known(with_gradients, "_gradient_state")
        _require_known(gradient_state, _GRADIENTS)
        patches.assign(gradient_state, _GRADIENTS, wrappers.attribute())
        classes.append(with_gradients)
    patches.assign(base, "_graph", wrappers.graph)
    patches.assign(base, "_args", wrappers.attribute())
    patches.assign(base, "_output", wrappers.attribute())

    def through_wrappers(original: Callable[..., Any]) -> Callable[..., Any]:
        def call(wrapper: Any, /, *args: Any, **kwargs: Any) -> Any:
            if type(wrapper) in classes:
                return wrappers.call(original, wrapper, *args, **kwargs)
            library_limits.mark_unprotected(
                f"Keepstep cannot make {type(wrapper).__name__} capture its CUDA graph again, because it does not "
                f"know that subclass of torchtitan's wrapper. {library_limits.GRAPHS.fix()}"
            )
            return original(wrapper, *args, **kwargs)

        return call

    # `Patches.method` would take a GPU's error for a fault of the adapter, and go on to replay the graph.
    for cls in classes:
        patches.assign(cls, "__call__", through_wrappers(cls.__call__))
    # Snapshots may hold the manager, since a validation changes it.
    for name in vars(manager).keys() & _MANAGERS_OWN:
        patches.assign(type(manager), name, ProcessLocalAttribute())
        setattr(manager, name, vars(manager).pop(name))


def _require_known(cls: Any, *attributes: str) -> None:
    """Raise LookupError if `cls` lacks one of the attributes, or keeps anything else with its graph."""
    require_attributes(cls, *attributes)
    if unknown := set(inspect.unwrap(cls.teardown).__code__.co_names) - _KNOWN_IN_TEARDOWN:
        raise LookupError(f"its {cls.__name__}.teardown also uses {min(unknown)}")


def _renew_pool(manager: Any) -> object:
    stream = manager._stream  # autograd's nodes and cuBLAS's workspace stay with it
    manager._initialized = False
    manager.maybe_initialize()
    manager._stream = stream
    return manager._dummy_graph


def _gradients_of(wrapper: Any) -> list[Any]:
    pairs = getattr(getattr(wrapper, "_gradient_state", None), _GRADIENTS, None)
    return [gradient for _, gradient in pairs or ()]


INTEGRATIONS = (
    Integration(
        name="torchtitan",
        distributions=("torchtitan",),
        tested=("0.2", "0.5"),
        purpose="Has it capture its CUDA graphs again after a recovery.",
        adapters=tuple(
            Adapter(
                module=f"torchtitan.distributed.{release.module}",
                targets=(f"{release.stem}Wrapper.teardown", f"{release.manager}.maybe_initialize"),
                install=functools.partial(_install, release),
                consequence="a job whose CUDA graphs hold collectives is unprotected",
            )
            for release in _RELEASES.values()
        ),
    ),
)
