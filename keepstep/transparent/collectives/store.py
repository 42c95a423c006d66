"""The default process group's store, for scripts and libraries that use it directly."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from keepstep.core.timeouts import MAX_TIMEOUT_S
from keepstep.transparent.collectives.operations.results import WarmupResultCache
from keepstep.worker.groups.store import AgentStore

_PREFIX = "script/"


class ScriptStore(dist.Store):
    """Forwards requests to the generation's store. Its keys do not outlive the generation.

    `connection` returns None in a warm-up. Requests are then answered from `results`, or else locally.
    """

    def __init__(self, connection: Callable[[], AgentStore | None], results: WarmupResultCache) -> None:
        super().__init__()
        self._connection = connection
        self._results = results
        self._local = dist.HashStore()
        self._local.set_timeout(timedelta(milliseconds=1))
        self._timeout = min(dist.constants.default_pg_timeout, timedelta(seconds=MAX_TIMEOUT_S))

    def _request(self, operation: str, keys: str | list[str], *arguments: Any) -> Any:
        prefixed = _PREFIX + keys if isinstance(keys, str) else [_PREFIX + key for key in keys]
        key = self._results.key(f"store.{operation} {keys}", 1)
        if (store := self._connection()) is None:
            if (recorded := self._results.lookup(key)) is not None:
                answer = json.loads(bytes(recorded))
                return answer.encode("latin-1") if isinstance(answer, str) else answer
            return None if operation == "wait" else getattr(self._local, operation)(prefixed, *arguments)
        store.set_timeout(self._timeout)
        try:
            answer = getattr(store, operation)(prefixed, *arguments)
        except TimeoutError as error:
            raise dist.DistStoreError(str(error)) from None
        data = json.dumps(answer.decode("latin-1") if isinstance(answer, bytes) else answer).encode()
        if key is not None and answer is not None and self._results.reserve(key, len(data)):
            self._results.record(key, data)
        return answer

    def set(self, key: str, value: bytes | str) -> None:
        self._request("set", key, value)

    def get(self, key: str) -> bytes:
        return bytes(self._request("get", key))

    def add(self, key: str, amount: int) -> int:
        return int(self._request("add", key, amount))

    def compare_set(self, key: str, expected: bytes | str, desired: bytes | str) -> bytes:
        return bytes(self._request("compare_set", key, expected, desired))

    def check(self, keys: list[str]) -> bool:
        return bool(self._request("check", keys))

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        self._request("wait", keys, min(timeout or self._timeout, timedelta(seconds=MAX_TIMEOUT_S)))

    def delete_key(self, key: str) -> bool:
        return bool(self._request("delete_key", key))

    def num_keys(self) -> int:
        store = self._connection()
        return self._local.num_keys() if store is None else store.num_keys()
