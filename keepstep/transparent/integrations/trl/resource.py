"""The client of TRL's `VLLMGeneration` as an external resource.

No rollouts are recorded here. TRL broadcasts them, and the source of a broadcast adopts its result too (see
`collectives/objects.py`). So a warm-up or a drill continues with the rank's rollouts, and a replacement with those
that a survivor has already received.

TRL's trainers send their weights before the first generation after each step, so a replacement does too. Sending them
at another time would gather sharded parameters on rank 0 alone.
"""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable
from types import ModuleType
from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent import library_limits, notices, sandbox
from keepstep.transparent.external import takeovers
from keepstep.transparent.external.api import ExternalResource, SilencedCall
from keepstep.transparent.integrations import vllm
from keepstep.transparent.integrations.trl.connection import WeightConnection, reconnect

ROLLOUTS_MAY_DIFFER = (
    "rank 0 gets its rollouts from a vLLM server. Replacing it loses no step, but the server may then sample other "
    "rollouts, so that recovery is not labelled bit-exact"
)
ASKED_AGAIN = (
    "it asked the vLLM server for rollouts that its predecessor may have asked for, and samples may differ"
)
OLD_WEIGHTS = (
    "a new rank 0 has asked the vLLM server for rollouts before the trainer sent its weights, so they come from those "
    "that the server had. Have the trainer send its weights after every step"
)
OTHER_TRANSFER = (
    "TRL sends its weights to the vLLM server through vLLM's own engine, or as a LoRA adapter, and a recovery cannot "
    'reconnect either. Use vllm_mode="colocate" or TRL 1.20, or else vLLM 0.32 and a server without --enable-lora.'
)

_SILENCED = (
    "__init__",
    "_get",
    "_post",
    "_start_weight_update",
    "check_server",
    "generate",
    "get_server_info",
    "image_features",
    "init_communicator",
    "reset_prefix_cache",
    "update_named_params",
)


class RolloutServer(ExternalResource):
    """Applies to a subclass that only `VLLMGeneration` uses.

    Other clients, such as that of a reward function's judge, must get real answers in a warm-up, because no broadcast
    replaces them.
    """

    module = "trl.generation.vllm_generation"
    classes = ("VLLMClient",)
    silenced = tuple(f"VLLMClient.{method}" for method in _SILENCED)
    consequence = "a job that generates on a vLLM server is unprotected"
    _targets = ("VLLMClient.close_communicator", "VLLMGeneration._init_vllm", "broadcast_object_list")

    def __init__(self) -> None:
        self._connections: weakref.WeakKeyDictionary[Any, WeightConnection] = weakref.WeakKeyDictionary()

    def _install(self, module: ModuleType, patches: Patches) -> None:
        handlers = {
            "init_communicator": self._connect,
            "_start_weight_update": self._send,
            "update_named_params": self._send,
            "generate": self._generate,
        }
        base = module.VLLMClient
        methods = {name: _override(base, name, handlers.get(name)) for name in _SILENCED}
        if hasattr(base, "reset_encoder_cache"):  # from TRL 1.21 on, so `silenced` cannot require it
            methods["reset_encoder_cache"] = _override(base, "reset_encoder_cache", _skip_in_sandbox)
        patches.assign(
            module, "VLLMClient", type("VLLMClient", (base,), {"__module__": self.module, **methods})
        )
        patches.function(module, "broadcast_object_list", _broadcast_rollouts)
        patches.method(module.VLLMGeneration, "_init_vllm", self._set_up)

    # ---- in a rank ------------------------------------------------------------------------------

    def _set_up(self, original: Callable[..., None], generation: Any, /, *args: Any, **kwargs: Any) -> None:
        """End protection if TRL has made a client, but has not opened the connection that `reconnect` can replace."""
        original(generation, *args, **kwargs)
        client = getattr(generation, "vllm_client", None)
        if client is not None and client not in self._connections:
            library_limits.mark_unprotected(OTHER_TRANSFER)

    def _connect(self, original: Callable[..., Any], client: Any, /, *args: Any, **kwargs: Any) -> None:
        with vllm.recoverable(vllm.COMMUNICATOR):
            original(client, *args, **kwargs)
        self._connections[client] = WeightConnection(args=args, kwargs=kwargs, was_silenced=False)
        notices.add(ROLLOUTS_MAY_DIFFER)

    def _send(self, original: Callable[..., Any], client: Any, /, *args: Any, **kwargs: Any) -> Any:
        # Not in `attach`: the script may hold the client of an earlier trainer too, and a failure must stop it.
        if self._is_stale(client):
            reconnect(client, self._connections[client])
        return original(client, *args, **kwargs)

    def _generate(self, original: Callable[..., Any], client: Any, /, *args: Any, **kwargs: Any) -> Any:
        takeovers.report_unrepeatable(ASKED_AGAIN)
        if self._is_stale(client):
            notices.add(OLD_WEIGHTS)
        return original(client, *args, **kwargs)

    def _is_stale(self, client: Any) -> bool:
        return client in self._connections and self._connections[client].is_stale

    # ---- in a warm-up or a drill ----------------------------------------------------------------

    def substitute(self, call: SilencedCall) -> Any:
        match call.name.removeprefix("VLLMClient."):
            case "__init__":
                call.original(*call.args, **call.kwargs)  # its requests are silenced
            case "_get":
                return {"data": [{"id": "unknown"}], "world_size": 1}
            case "get_server_info":
                model = {"logprobs_mode": "processed_logprobs", "return_sampling_mask": True}
                return {"model_config": model, "lora_config": None}
            case "init_communicator":
                connection = WeightConnection(args=call.args[1:], kwargs=call.kwargs, was_silenced=True)
                self._connections[call.args[0]] = connection
            case "update_named_params":
                # With sharded parameters, the iterator runs collectives that a drill must repeat.
                for _ in _arguments(call)["named_params"]:
                    pass
            case "image_features":
                return [None] * len(_arguments(call)["images"])
            case "generate":
                return _placeholder_rollouts(_arguments(call))
        return None


def _override(base: type, name: str, handler: Callable[..., Any] | None) -> Callable[..., Any]:
    """Return a method that looks up that of `base` at each call, since frameworks patch TRL's client after importing it."""

    @functools.wraps(getattr(base, name))
    def method(*args: Any, **kwargs: Any) -> Any:
        original = getattr(base, name)
        return original(*args, **kwargs) if handler is None else handler(original, *args, **kwargs)

    return method


def _skip_in_sandbox(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    if not sandbox.active():
        original(*args, **kwargs)


def _arguments(call: SilencedCall) -> dict[str, Any]:
    bound = inspect.signature(call.original).bind(*call.args, **call.kwargs)
    bound.apply_defaults()
    return bound.arguments


def _placeholder_rollouts(arguments: dict[str, Any]) -> dict[str, Any]:
    """Return completions of one token. A warm-up trains on them only in a step whose broadcast was not recorded."""
    prompts = arguments["prompts"]
    completions = range(len(prompts) * arguments["n"])
    has_logprobs = arguments["logprobs"] is not None
    return {
        "prompt_ids": prompts,
        "completion_ids": [[0] for _ in completions],
        "logprobs": [[[0.0]] for _ in completions] if has_logprobs else None,
        "logprob_token_ids": [[[0]] for _ in completions] if has_logprobs else None,
        "sampling_mask": [[[0]] for _ in completions] if arguments.get("return_sampling_mask") else None,
    }


def _broadcast_rollouts(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Show a drill, by this function's frame, that it broadcasts placeholders where the rank had rollouts."""
    from keepstep.transparent.drill.recording import UNCOMPARED_SENDERS  # imports torch

    UNCOMPARED_SENDERS.add(f"{__name__}.{_broadcast_rollouts.__name__}")
    return original(*args, **kwargs)
