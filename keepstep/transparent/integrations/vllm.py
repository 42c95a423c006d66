"""Keeps vLLM's engines out of snapshots, and ends protection for an engine or a communicator that nothing recovers."""

from __future__ import annotations

import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.transparent import library_limits, sandbox
from keepstep.transparent.census import exemptions
from keepstep.transparent.external.api import ExternalResource
from keepstep.transparent.external.service import adapter_for
from keepstep.transparent.process import launch

ENGINE = (
    "the script runs a vLLM engine in the training process, and Keepstep cannot give a replacement's engine its "
    "weights. Let TRL's GRPOTrainer or RLOOTrainer build the engine, or generate on a server."
)
COMMUNICATOR = (
    "the script opens a communicator of vLLM, which a recovery cannot reconnect. "
    "Keepstep reconnects only that of TRL's synchronous trainers in server mode."
)

_waived_reason: contextvars.ContextVar[str | None] = contextvars.ContextVar("waived_reason", default=None)


class InferenceEngine(ExternalResource):
    """A replacement keeps the engine that its warm-up has built. Between generations, only its weights matter."""

    module = "vllm.entrypoints.llm"
    classes = ("LLM",)
    consequence = "a job with a colocated vLLM engine is unprotected"


class UsageReport(ExternalResource):
    """The engine of rank 0 starts a thread that posts statistics, for which a drill would be stopped."""

    module = "vllm.usage.usage_lib"
    silenced = ("UsageMessage.report_usage",)
    consequence = "rank 0 is not drilled unless VLLM_NO_USAGE_STATS=1"


@contextlib.contextmanager
def recoverable(reason: str) -> Iterator[None]:
    """Leave protection on for an `ENGINE` or a `COMMUNICATOR` that this block creates, because the caller recovers it."""
    token = _waived_reason.set(reason)
    try:
        yield
    finally:
        _waived_reason.reset(token)


def _construct(reason: str, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    if sandbox.active() and launch.applies():
        # An engine may start a process of its own on the first GPU, which an idle spare does not own.
        launch.await_rank()
    if reason != _waived_reason.get():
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
    exemptions.exempt("vllm", "the state of a client or an engine, of which a replacement has its own")


INTEGRATIONS = (
    Integration(
        name="vLLM",
        distributions=("vllm",),
        tested=(),
        purpose="Keeps engines out of snapshots. A job that runs one or sends weights without TRL is unprotected.",
        adapters=(
            adapter_for(InferenceEngine),
            adapter_for(UsageReport),
            _constructor_watch("vllm.entrypoints.llm", "LLM", ENGINE),
            _constructor_watch(
                "vllm.distributed.device_communicators.pynccl", "PyNcclCommunicator", COMMUNICATOR
            ),
        ),
        declare=_declare,
    ),
)
