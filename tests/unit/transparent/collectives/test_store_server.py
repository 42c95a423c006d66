"""The default store's server is rebuilt from the ranks' copies of their keys."""

from __future__ import annotations

import json
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import Mock

import pytest

from keepstep.transparent.collectives.store import DefaultStore, _GenerationServer, _recorded_name
from keepstep.transparent.collectives.store_patches import _is_same_host
from keepstep.transparent.collectives.store_server import NativeStore, StoreAddress, StoreHost, WrittenKeys
from keepstep.worker.groups.script_store import StoreCall

TIMEOUT = timedelta(seconds=30)


@pytest.fixture
def host():
    host = StoreHost(StoreAddress("127.0.0.1", 0))
    host.start()
    yield host
    host.close()


def write(host, keys, method, *arguments):
    keys.write(NativeStore(*host.address), StoreCall(method, arguments, TIMEOUT))


def merged(*ranks):
    return WrittenKeys.merged(keys.encoded() for keys in ranks)


def test_newest_copy_has_all_concurrent_writes(host):
    ranks = [WrittenKeys() for _ in range(4)]
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda keys: write(host, keys, "add", "count", 1), ranks * 10))
    assert merged(*ranks).values() == {"count": b"40"}


def test_key_that_another_rank_has_deleted_stays_deleted(host):
    first = WrittenKeys()
    second = WrittenKeys()
    write(host, first, "multi_set", ["gone", "empty"], ["1", ""])
    write(host, second, "delete_key", "gone")
    assert merged(first, second).values() == merged(second, first).values() == {"empty": b""}


@pytest.mark.slow
def test_restore_undoes_the_writes_of_a_lost_rank_without_a_leak(host):
    keys = WrittenKeys()
    descriptors = len(os.listdir("/proc/self/fd"))
    write(host, keys, "add", "count", 1)
    for _ in range(10):
        write(host, WrittenKeys(), "add", "count", 1)
        host.restore(keys)
    assert len(os.listdir("/proc/self/fd")) < descriptors + 10
    assert NativeStore(*host.address).get("count") == b"1"


def test_restore_keeps_an_unchanged_server_for_other_programs(host):
    keys = WrittenKeys()
    write(host, keys, "set", "ours", "1")
    other = NativeStore(*host.address)
    other.set("theirs", "2")
    host.restore(keys)
    assert other.multi_get(["ours", "theirs"]) == [b"1", b"2"]


def test_server_listens_only_on_its_address(host):
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.2", host.address.port))


def test_answers_keep_the_names_of_released_checkpoints():
    assert _recorded_name(StoreCall("get", ("default_pg/0//a",), TIMEOUT)) == "store.get 0//a"
    assert _recorded_name(StoreCall("check", (["default_pg/0//a"],), TIMEOUT)) == "store.check ['0//a']"


def test_forked_child_follows_the_server_to_a_later_generation(monkeypatch):
    def connect_generation(port):
        link = Mock(rank=1)
        link.store.get_within.return_value = json.dumps(["127.0.0.1", port]).encode()
        server = _GenerationServer(link, has_completed=False)
        store._find(server, None)
        return server

    store = DefaultStore()
    # A child keeps the generation of its fork, and shares only the latest address with its parent.
    store._server = connect_generation(1001)
    connect_generation(1002)
    assert store.address().port == 1001
    monkeypatch.setattr(store, "_pid", os.getppid())
    assert store.address().port == 1002


def test_two_addresses_of_this_machine_are_the_same_host():
    assert _is_same_host("127.0.0.1", "127.0.0.2")
