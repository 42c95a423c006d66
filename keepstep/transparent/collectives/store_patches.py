"""The stores that a script creates or passes: which of them are the default store, and what the others cost."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import socket
import sys
import traceback
from collections.abc import Callable
from datetime import timedelta
from typing import Any
from urllib.parse import urlparse

import torch.distributed as dist
import torch.distributed.distributed_c10d as c10d

from keepstep.patching.pytorch import torch_patches
from keepstep.transparent import sandbox
from keepstep.transparent.collectives.store import default_store, launch_address
from keepstep.transparent.collectives.store_server import NativeStore, StoreAddress
from keepstep.transparent.problems import Problem
from keepstep.transparent.process import launch
from keepstep.transparent.sandbox.network import guard
from keepstep.transparent.sandbox.network.peers import SocketAddress
from keepstep.worker.groups.script_store import (
    STORE_METHODS,
    ScriptStore,
    kept_stores,
    patch_prefix_store,
    root_of,
)

MAX_CLIENTS = 100_000  # none is ever freed
_PARAMETERS = (
    *("host_name", "port", "world_size", "is_master", "timeout"),
    *("wait_for_workers", "multi_tenant", "master_listen_fd", "use_libuv"),
)
_CLIENT_TIMEOUT = timedelta(seconds=300)  # PyTorch's default
_OWN_STORE = Problem(
    "the store that was passed to init_process_group()",
    "a recovery cannot restore its keys",
    "Leave out that argument, and use the default store.",
)
_NATIVE_CLIENT = Problem(
    "a TCPStore at MASTER_PORT",
    f"Keepstep cannot follow a subclass, unknown arguments or more than {MAX_CLIENTS} clients",
    "Create one plain TCPStore, and reuse it.",
)

_rendezvous_addresses: set[StoreAddress] = set()  # where `init_process_group` would have started a server
_own_addresses: set[StoreAddress] = set()  # where the script has a store of its own
_initializations = itertools.count()


class _TcpScriptStore(ScriptStore):
    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Pass `isinstance(store, dist.TCPStore)`. C++ would not call the methods of a real subclass."""
        return dist.TCPStore


@functools.cache
def install() -> None:
    """Call before the script can create a store."""
    if not launch.applies():
        return
    default_store()  # before any fork
    patch_prefix_store(torch_patches)
    torch_patches.assign(dist.TCPStore, "__new__", staticmethod(_new))
    torch_patches.method(dist.TCPStore, "__init__", _init)


def with_store(backend: str | None, options: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of `init_process_group`, with the default store in place of a rendezvous."""
    if (passed := options.get("store")) is not None:
        if not isinstance(root := root_of(passed), ScriptStore):
            _end_protection_on_use(root)
        return options
    address = _rendezvous_address(options.get("init_method") or "env://")
    if address is not None and address not in _own_addresses:
        _rendezvous_addresses.add(address)
    timeout = options.get("timeout")
    if not isinstance(timeout, timedelta):
        nccl_timeout = dist.constants.default_pg_nccl_timeout if backend == "nccl" else None
        timeout = nccl_timeout or dist.constants.default_pg_timeout
    # Only the launcher's store outlives a process group. A later rendezvous elsewhere finds no keys.
    count = next(_initializations)
    is_launchers = address is not None and address.port == launch_address().port
    prefix = "default_pg" if is_launchers or not count else f"default_pg{count}"
    root = _TcpScriptStore(default_store().request, timeout, *(address or launch_address()))
    return options | {"init_method": None, "store": dist.PrefixStore(prefix, root)}


def _rendezvous_address(init_method: str) -> StoreAddress | None:
    with contextlib.suppress(KeyError, ValueError):
        url = urlparse(init_method)
        if url.scheme == "env":
            return StoreAddress(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
        if url.scheme == "tcp" and url.hostname and url.port:
            return StoreAddress(url.hostname, url.port)
    return None


def _end_protection_on_use(root: dist.Store) -> None:
    """Most scripts pass a store only for the rendezvous, for which Keepstep's groups do not need it."""

    def call(original: Callable[..., Any], store: dist.Store, /, *arguments: Any, **options: Any) -> Any:
        if root_of(store) is root:
            guard.before_native_contact(_OWN_STORE.path)
            default_store().end_protection(_OWN_STORE)
        return original(store, *arguments, **options)

    for method in (*STORE_METHODS, "clone"):
        if hasattr(dist.Store, method):
            torch_patches.method(dist.Store, method, call)


def _by_name(arguments: tuple[Any, ...], options: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of `TCPStore`, or nothing if PyTorch will reject them."""
    named = dict(zip(_PARAMETERS, arguments, strict=False)) | options
    has_address = isinstance(named.get("host_name"), str) and hasattr(named.get("port"), "__index__")
    return named if has_address and len(named) == len(arguments) + len(options) else {}


def _address_in(named: dict[str, Any]) -> StoreAddress:
    return StoreAddress(named["host_name"], int(named["port"]))


def _is_default_store(named: dict[str, Any]) -> bool:
    if not named:
        return False
    # In a rank without Keepstep's groups, PyTorch's own rendezvous starts the server.
    if not default_store().is_served and (
        not launch.applies() or _has_own_server() or _is_for_native_group()
    ):
        return False
    address = _address_in(named)
    known = (launch_address(), *_rendezvous_addresses)
    return any(address.port == port != 0 and _is_same_host(address.host, host) for host, port in known)


def _is_same_host(first: str, second: str) -> bool:
    if first == second or all(SocketAddress(host).is_on_this_host() for host in (first, second)):
        return True
    try:
        found = [{info[4][0] for info in socket.getaddrinfo(host, None)} for host in (first, second)]
    except OSError:
        return False
    return bool(found[0] & found[1])


def _is_for_native_group() -> bool:
    """A group that Keepstep has declined uses its store on native threads, which must not need the GIL."""
    return any(
        frame.f_code.co_name == "init_process_group" and frame.f_globals is vars(c10d)
        for frame, _ in traceback.walk_stack(sys._getframe())
    )


def _new(cls: Any, /, *arguments: Any, **options: Any) -> Any:
    """Python skips `__init__` if this returns an object of another class."""
    named = _by_name(arguments, options)
    store = default_store()
    is_known_form = cls is dist.TCPStore and set(named) <= set(_PARAMETERS) and len(kept_stores) < MAX_CLIENTS
    if not (is_known_form and _is_default_store(named)) or _is_for_native_group():
        return dist.Store.__new__(cls)
    store.serve_early()
    handler = functools.partial(store.request, is_client=True)
    return _TcpScriptStore(handler, named.get("timeout", _CLIENT_TIMEOUT), *_address_in(named))


def _has_own_server() -> bool:
    return any(address.port == launch_address().port for address in _own_addresses)


def _init(original: Callable[..., None], native: dist.Store, /, *arguments: Any, **options: Any) -> None:
    named = _by_name(arguments, options)
    if not named or isinstance(native, NativeStore):
        return original(native, *arguments, **options)
    address = _address_in(named)
    store = default_store()
    if named.get("is_master") and address.port:
        guard.before_native_contact(f"port {address.port}")
    else:
        guard.before_native_connection(SocketAddress(*address))
    if _is_default_store(named):
        store.end_protection(_NATIVE_CLIENT)
        store.serve_early()
        # As under torchrun, a second server for the launcher's port becomes a client.
        server = store.address() or address
        named |= {"host_name": server.host, "port": server.port, "is_master": False}
    else:
        _own_addresses.add(address)
        if launch.is_spare() and sandbox.active():
            named["wait_for_workers"] = False  # the other ranks do not connect again
    return original(native, **named)
