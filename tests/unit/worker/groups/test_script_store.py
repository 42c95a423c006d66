"""A `ScriptStore` has the interface of this PyTorch's stores, also for C++."""

from __future__ import annotations

import gc
from datetime import timedelta

import torch.distributed as dist

from keepstep.patching.patches import Patches
from keepstep.worker.groups.script_store import ScriptStore, patch_prefix_store


def test_every_method_of_pytorchs_store_is_forwarded():
    store = ScriptStore(print, timedelta(seconds=1))
    public = {name for name in dir(dist.TCPStore) if not name.startswith("_")}
    assert public - {*vars(ScriptStore), *vars(store)} == {"set_timeout", "timeout"}


def test_clone_that_only_cpp_holds_still_works():
    real = dist.HashStore()
    clone = dist.PrefixStore("own", ScriptStore(lambda call: call.run_on(real), real.timeout)).clone()
    gc.collect()
    clone.set("key", "1")
    assert (real.get("own/key"), clone.num_keys(), clone.delete_key("key")) == (b"1", 1, True)


def test_prefix_store_around_another_store_keeps_its_queues():
    real = dist.HashStore()
    patches = Patches()
    patch_prefix_store(patches)
    try:
        dist.PrefixStore("own", real).queue_push("work", "1")
    finally:
        patches.remove()
    assert real.queue_len("own/work") == 1
