"""TRL's colocate mode, in which every rank samples from a vLLM engine of its own. See README.md."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import TYPE_CHECKING, Any

from keepstep.errors import KeepstepError
from keepstep.patching.patches import Patches
from keepstep.transparent import library_limits, notices
from keepstep.transparent.external import takeovers
from keepstep.transparent.external.api import ExternalResource
from keepstep.transparent.integrations import vllm

if TYPE_CHECKING:
    from keepstep.transparent.collectives.samples import SampleRecorder

ROLLOUTS_MAY_DIFFER = (
    "the ranks sample from vLLM engines of their own. A recovery loses no step, but a new engine may sample other "
    "rollouts, so recoveries are labelled unverified"
)
NEW_ENGINE = "a replacement has a new vLLM engine, which may sample other rollouts"

_OR_SERVER = 'or generate on a server with vllm_mode="server".'
TENSOR_PARALLEL = (
    "TRL's vLLM engine spans several ranks, and a recovery cannot reconnect it. "
    f"Set vllm_tensor_parallel_size=1, {_OR_SERVER}"
)
SLEEP_MODE = (
    "TRL's vLLM engine unmaps its GPU memory between generations, which Keepstep does not support. "
    f"Set vllm_enable_sleep_mode=False, {_OR_SERVER}"
)
OLD_WEIGHTS = (
    "TRL's vLLM engine samples from the weights of an earlier step, which a replacement does not have. "
    "Set vllm_sync_frequency=1 if the trainer has that option. If your own code generates, call "
    "trainer.vllm_generation.sync_weights() first, on all ranks."
)


@dataclass(slots=True, kw_only=True)
class _EngineState:
    """What this process knows about an engine. No snapshot holds it.

    Attributes:
        generation: Its `VLLMGeneration`.
        loaded_step: The step in which it got its weights, or None if those are a warm-up's.
    """

    generation: weakref.ref[Any]
    loaded_step: int | None


class ColocatedEngines(ExternalResource):
    """Protects the engines of `VLLMGeneration`, which all of TRL's stable trainers use."""

    module = "trl.generation.vllm_generation"
    consequence = "a job with a colocated vLLM engine is unprotected"
    _targets = ("VLLMGeneration._init_vllm", "VLLMGeneration.generate", "VLLMGeneration.sync_weights")

    def __init__(self) -> None:
        self._engines: weakref.WeakKeyDictionary[Any, _EngineState] = weakref.WeakKeyDictionary()

    def _install(self, module: ModuleType, patches: Patches) -> None:
        patches.method(module.VLLMGeneration, "_init_vllm", self._build)
        patches.method(module.VLLMGeneration, "sync_weights", self._load_weights)
        # The registry's patches call the original if a handler raises, which would sample from a warm-up's weights.
        unguarded = Patches()
        patches.on_remove(unguarded.remove)
        unguarded.method(module.VLLMGeneration, "generate", self._generate)
        # A `rollout_func` may call the engine itself. The module has no `LLM` unless vLLM is installed.
        for name in ("generate", "chat"):
            if hasattr(getattr(module, "LLM", None), name):
                unguarded.method(module.LLM, name, self._call_engine)

    def _build(self, original: Callable[..., None], generation: Any, /, *args: Any, **kwargs: Any) -> None:
        if generation.mode != "colocate":
            original(generation, *args, **kwargs)
            return
        if (reason := _why_unsupported(generation)) is not None:
            library_limits.mark_unprotected(reason)
            original(generation, *args, **kwargs)
            return
        with vllm.recoverable(vllm.ENGINE):
            original(generation, *args, **kwargs)
        if (recorder := _recorder()) is None or getattr(generation, "llm", None) is None:
            library_limits.mark_unprotected(vllm.ENGINE)
            return
        self._engines[generation.llm] = _EngineState(
            generation=weakref.ref(generation), loaded_step=recorder.live_step
        )
        library_limits.add_verification_check(lambda: NEW_ENGINE)
        # A replacement that builds the engine in the step that it repeats has reported its restore already.
        takeovers.report_unrepeatable(NEW_ENGINE)
        notices.add(ROLLOUTS_MAY_DIFFER)

    def _load_weights(
        self, original: Callable[..., Any], generation: Any, /, *args: Any, **kwargs: Any
    ) -> Any:
        result = original(generation, *args, **kwargs)
        engine = getattr(generation, "llm", None)
        if engine in self._engines and (recorder := _recorder()) is not None:
            self._engines[engine].loaded_step = recorder.live_step
            # All ranks get here, also if only some of them sample, or through other methods of the engine.
            recorder.expect()
        return result

    def _generate(self, original: Callable[..., Any], generation: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Record TRL's plain lists, which are quicker to serialize than the engine's object for each token."""
        return self._sample(
            getattr(generation, "llm", None), functools.partial(original, generation, *args, **kwargs)
        )

    def _call_engine(self, original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
        return self._sample(engine, functools.partial(original, engine, *args, **kwargs))

    def _sample(self, engine: Any, call: functools.partial[Any]) -> Any:
        if engine not in self._engines or (recorder := _recorder()) is None:
            return call()
        state = self._engines[engine]
        if recorder.live_step not in (None, state.loaded_step):
            library_limits.mark_unprotected(OLD_WEIGHTS)
            if state.loaded_step is None:
                _replace_warm_up_weights(state.generation())
        # A job may resume with another batch size, and its warm-up must then not take the recorded rollouts.
        return recorder.draw(f"vLLM with {_count_prompts(call)} prompts", call)


def _recorder() -> SampleRecorder | None:
    from keepstep.transparent.collectives import samples  # imports torch

    return samples.recorder


def _why_unsupported(generation: Any) -> str | None:
    if generation.tensor_parallel_size > 1:
        return TENSOR_PARALLEL
    return SLEEP_MODE if generation.enable_sleep_mode else None


def _count_prompts(call: functools.partial[Any]) -> int:
    _, *arguments = call.args
    prompts = arguments[0] if arguments else call.keywords.get("prompts", call.keywords.get("messages"))
    return len(prompts) if isinstance(prompts, list | tuple) else 1


def _replace_warm_up_weights(generation: Any) -> None:
    """Load the current weights. The rank was replaced before any step had shown that the script may not load them.

    Raises:
        KeepstepError: If the parameters may be sharded, because the other ranks would not take part in gathering them.
    """
    backend = getattr(generation, "_dist", None)
    if getattr(backend, "is_fsdp", True) or getattr(backend, "is_zero3", True):
        raise KeepstepError(OLD_WEIGHTS)
    generation.sync_weights()
