"""`ScriptStore`: a store that passes each of the script's requests to one function, on the caller's thread."""

from __future__ import annotations

import os
from collections.abc import Callable
from datetime import timedelta
from typing import Any, NamedTuple

import torch.distributed as dist

from keepstep.patching.patches import Patches
from keepstep.worker.process.forked_children import ThreadLocal

# C++ cannot call these on a store that is written in Python. Older releases of PyTorch lack some of them.
_WITHOUT_OVERRIDE = ("queue_push", "queue_pop", "queue_len", "list_keys", "barrier")
_WRITES = frozenset(
    {"set", "multi_set", "add", "append", "compare_set", "delete_key", "barrier", "queue_push", "queue_pop"}
)
STORE_METHODS = _WRITES | {"get", "multi_get", "check", "wait", "num_keys", "list_keys", "queue_len"}

#: C++ keeps only the native half of a store alive, and Python cannot tell when it has let go.
kept_stores: list[ScriptStore] = []
_prefix_probe = ThreadLocal()


class StoreCall(NamedTuple):
    """A call of one of `STORE_METHODS`. Its first argument, if any, is a key or a list of keys."""

    method: str
    arguments: tuple[Any, ...]
    timeout: timedelta

    @property
    def writes(self) -> bool:
        return self.method in _WRITES

    @property
    def keys(self) -> list[str]:
        keys = self.arguments[0] if self.arguments else []
        return [os.fsdecode(key) for key in ([keys] if isinstance(keys, str | bytes) else keys)]

    def run_on(self, store: dist.Store) -> Any:
        return getattr(store, self.method)(*self.arguments)


def _forwarded(method: str) -> Any:
    def forward(self: ScriptStore, *arguments: Any) -> Any:
        return self._request(method, *arguments)

    return forward


class ScriptStore(dist.Store):
    """Has the interface of a `TCPStore` at `host` and `port`, but no connection that a failure could break."""

    libuvBackend = True  # noqa: N815

    timeout: timedelta  # PyTorch's property

    def __init__(
        self, handler: Callable[[StoreCall], Any], timeout: timedelta, host: str = "", port: int = 0
    ) -> None:
        super().__init__()
        self.set_timeout(timeout)
        self.host = host
        self.port = port
        self._handler = handler
        kept_stores.append(self)

    def _request(self, method: str, *arguments: Any) -> Any:
        return self._handler(StoreCall(method, arguments, self.timeout))

    set = _forwarded("set")
    get = _forwarded("get")
    add = _forwarded("add")
    wait = _forwarded("wait")
    append = _forwarded("append")
    compare_set = _forwarded("compare_set")
    multi_get = _forwarded("multi_get")
    multi_set = _forwarded("multi_set")
    queue_push = _forwarded("queue_push")
    queue_len = _forwarded("queue_len")
    # C++ looks these two up under its own names.
    delete_key = deleteKey = _forwarded("delete_key")  # noqa: N815
    num_keys = getNumKeys = _forwarded("num_keys")  # noqa: N815

    if hasattr(dist.Store, "list_keys"):
        list_keys = _forwarded("list_keys")

    if hasattr(dist.Store, "barrier"):

        def barrier(self, key: str, world_size: int, timeout: timedelta | None = None) -> None:
            self._request("barrier", key, world_size, timeout)

    def queue_pop(self, key: str, block: bool = True) -> bytes:
        return bytes(self._request("queue_pop", key, block))

    def check(self, keys: list[str]) -> bool:
        if (found := getattr(_prefix_probe, "found", None)) is not None:
            found.extend(keys)
            return True
        return bool(self._request("check", keys))

    def has_extended_api(self) -> bool:
        return True

    def clone(self) -> ScriptStore:
        return type(self)(self._handler, self.timeout, self.host, self.port)


def root_of(store: Any) -> Any:
    """Return the store below any number of `PrefixStore`s."""
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return store


def _prefix_of(store: dist.Store) -> str:
    """A `PrefixStore` does not tell its prefix, so see how an empty key arrives at its `ScriptStore`."""
    found: list[str] = []
    _prefix_probe.found = found
    try:
        store.check([""])
    finally:
        _prefix_probe.found = None
    return found[0]


def patch_prefix_store(patches: Patches) -> None:
    """Let the methods that C++ cannot pass on reach a `ScriptStore` through `PrefixStore`s."""

    def handler_of(method: str) -> Callable[..., Any]:
        def call(_original: Any, store: dist.Store, /, *arguments: Any, **options: Any) -> Any:
            root = root_of(store)
            if not isinstance(root, ScriptStore):
                return getattr(dist.Store, method)(store, *arguments, **options)
            prefix = _prefix_of(store)
            target = getattr(root, method)
            if method == "list_keys":
                keys = target(*arguments, **options)
                return [key.removeprefix(prefix) for key in keys if key.startswith(prefix)]
            key, *others = arguments or (options.pop("key", None),)
            return target(prefix + os.fsdecode(key), *others, **options)

        return call

    for method in _WITHOUT_OVERRIDE:
        if hasattr(dist.Store, method):
            patches.method(dist.PrefixStore, method, handler_of(method))
