"""Reports a job as unprotected if a rank holds a vLLM engine, or a connection for weights that nothing can restore."""

from __future__ import annotations

import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.transparent import launch, library_limits, sandbox
from keepstep.transparent.census import exemptions

ENGINE = (
    "the script runs a vLLM engine in the training process, which a replacement cannot rebuild. "
    'Generate on a server instead: in TRL, set vllm_mode="server".'
)
COMMUNICATOR = (
    "the script opens a communicator of vLLM, which a recovery cannot reconnect. "
    "Keepstep reconnects only that of TRL's synchronous trainers in server mode."
)

_is_reconnectable = contextvars.ContextVar("is_reconnectable", default=False)


@contextlib.contextmanager
def reconnectable() -> Iterator[None]:
    """Leave protection on for the communicators that this block opens, because the caller can open them again."""
    token = _is_reconnectable.set(True)
    try:
        yield
    finally:
        _is_reconnectable.reset(token)


def _construct(reason: str, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    if not _is_reconnectable.get():
        if sandbox.active() and launch.applies():
            # An engine may start a process of its own on the first GPU, which an idle spare does not own.
            launch.await_rank()
        library_limits.mark_unprotected(reason)
    original(*args, **kwargs)


def _constructor_watch(module: str, class_name: str, reason: str) -> Adapter:
    def install(imported: ModuleType, patches: Patches) -> None:
        patches.method(getattr(imported, class_name), "__init__", functools.partial(_construct, reason))

    return Adapter(
        module=module,
        targets=(class_name,),
        install=install,
        consequence=f"a job that creates vLLM's {class_name} may be shown as protected, although it cannot recover",
    )


def _declare() -> None:
    exemptions.exempt("vllm", "caches of a client, since a rank that runs an engine is unprotected")


INTEGRATIONS = (
    Integration(
        name="vLLM",
        distributions=("vllm",),
        tested=(),
        purpose="Reports a job as unprotected if a rank runs an engine, or sends weights without TRL's server mode.",
        adapters=(
            _constructor_watch("vllm.entrypoints.llm", "LLM", ENGINE),
            _constructor_watch(
                "vllm.distributed.device_communicators.pynccl", "PyNcclCommunicator", COMMUNICATOR
            ),
        ),
        declare=_declare,
    ),
)
