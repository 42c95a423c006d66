"""A stand-in for `vllm serve`, written from the protocol of vLLM 0.33. TCP takes the place of NCCL.

vLLM itself cannot serve TRL on CPUs: TRL sends weights only through NCCL, and rejects any other device than a GPU.

As in vLLM, there is one connection for weights, an update is started and finished exactly once, and one engine handles
the requests in turn. Unlike NCCL, TCP always notices that the trainer has died.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import math
import random
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support.waiting import wait_until

WAIT_S = 60.0
FLOAT32_BYTES = 4
TOKENS = range(2, 128)
DAMAGED = "damaged"
_READS = {
    "health": {},
    "v1/models": {"data": [{"id": "tiny"}]},
    "get_world_size": {"world_size": 1},
    "server_info": {
        "vllm_config": {
            "weight_transfer_config": {"backend": "nccl"},
            "model_config": {
                "logprobs_mode": "processed_logprobs",
                "return_sampling_mask": False,
                "quantization": None,
            },
            "lora_config": {"max_lora_rank": 8, "max_loras": 2},
            "parallel_config": {"data_parallel_size": 1},
        }
    },
}


def _version_of(weights):
    return hashlib.sha256(weights).hexdigest()[:16]


class RolloutEngine:
    """The server's state. Rollouts depend on its weights and on a seed per request, which is their first token.

    Attributes:
        requests: The endpoints that were called, in order.
        rejected: Those whose calls failed.
        versions: The digest of the weights at each generation.
    """

    def __init__(self, seeds):
        self.url = None
        self.requests = []
        self.rejected = []
        self.versions = []
        self.lock = threading.Lock()
        self._seeds = iter(seeds)
        self._connection = None
        self._version = "initial"
        self._is_updating = False
        self._is_half_loaded = False

    def handle(self, endpoint, body):
        self.requests.append(endpoint)
        if endpoint in _READS:
            return 200, _READS[endpoint]
        try:
            with self.lock:
                return 200, getattr(self, endpoint.removeprefix("v1/"))(**body) or {}
        except (AssertionError, OSError) as error:
            self.rejected.append(endpoint)
            return 500, {"error": str(error)}

    def disconnect(self):
        if self._connection is not None:
            self._connection.close()

    def init_weight_transfer_engine(self, init_info):
        def connect():
            with (
                contextlib.suppress(ConnectionRefusedError),
                socket.create_connection(("127.0.0.1", init_info["master_port"]), WAIT_S) as connection,
            ):
                return connection.makefile("rb")

        self.disconnect()
        self._connection = wait_until(connect, WAIT_S, "the trainer to listen")

    def start_weight_update(self):
        assert not self._is_updating, "an update is already active"
        self._is_updating = True

    def update_weights(self, update_info):
        assert self._is_updating, "no update is active"
        assert self._connection is not None, "no trainer is connected"
        size_bytes = FLOAT32_BYTES * sum(map(math.prod, update_info["shapes"]))
        data = self._connection.read(size_bytes)
        if len(data) < size_bytes:
            self._is_updating = False
            self._is_half_loaded = True
            self._version = DAMAGED
            raise ConnectionError("the trainer is gone")
        # vLLM counts the elements that each layer has received, until an update is finished.
        self._version = DAMAGED if self._is_half_loaded else _version_of(data)

    def finish_weight_update(self):
        assert self._is_updating, "no update is active"
        self._is_updating = False
        self._is_half_loaded = False

    def reset_prefix_cache(self):
        return {"success": True}

    def reset_encoder_cache(self):
        pass

    def load_lora_adapter(self, lora_path, **_):
        self._version = _version_of(Path(lora_path, "adapter_model.safetensors").read_bytes())

    def unload_lora_adapter(self, lora_name):
        pass

    def completions(self, prompt, n, max_tokens, logprobs, **_):
        assert not self._is_updating, "the layers have no weights during an update"
        self.versions.append(self._version)
        seed = next(self._seeds)
        generator = random.Random(f"{seed} {self._version} {prompt}")
        choices = []
        for prompt_ids, _ in itertools.product(prompt, range(n)):
            tokens = [seed, *generator.choices(TOKENS, k=generator.randrange(max_tokens))]
            scores = {
                "tokens": [f"token_id:{token}" for token in tokens],
                "token_logprobs": [-math.log(len(TOKENS))] * len(tokens),
                "top_logprobs": [None] * len(tokens),
            }
            choices.append(
                {
                    "prompt_token_ids": prompt_ids,
                    "token_ids": tokens,
                    "logprobs": None if logprobs is None else scores,
                }
            )
        return {"choices": choices}


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        status, answer = self.server.engine.handle(self.path.partition("?")[0].lstrip("/"), body)
        with contextlib.suppress(ConnectionError):  # the trainer was killed
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

    def do_GET(self):
        self.do_POST()

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def rollout_server(seeds=TOKENS, port=0):
    """Serve a new `RolloutEngine` on loopback, and yield it."""
    with ThreadingHTTPServer(("127.0.0.1", port), _Handler) as server:
        engine = server.engine = RolloutEngine(seeds)
        engine.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield engine
        finally:
            server.shutdown()
            engine.disconnect()
