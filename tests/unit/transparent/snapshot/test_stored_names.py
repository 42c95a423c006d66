"""The names that released checkpoints store lead to today's classes."""

import pkgutil

from keepstep.transparent.integrations.hf_datasets.streams import Stream
from keepstep.transparent.loaders.detaching import InlineStorages
from keepstep.transparent.snapshot import Heap, decode, stored_names
from keepstep.transparent.snapshot.images.image import encode

RELEASED = "keepstep.transparent.loaders.streams"


def test_every_row_leads_to_code():
    for stored in stored_names._MOVED:
        assert pkgutil.resolve_name(stored_names.current_name(f"keepstep.transparent.{stored}"))


def test_snapshot_with_a_released_name_is_restored():
    image = decode(Heap(InlineStorages({}), isolated=True).capture((), Stream()).pages)
    keys = [key for key, node in image.table.items() if node.name.startswith(Stream.__module__)]
    assert len(keys) == 2  # the object and its class
    for key in keys:
        node = image.table[key]
        meta = (RELEASED, "Stream") if node.kind == "named" else node.meta
        image.table[key] = node._replace(name=f"{RELEASED}.Stream", meta=meta)
    heap = Heap(InlineStorages({}), isolated=True)
    heap.capture((), None)
    assert type(heap.restore(decode(encode(image)), ())) is Stream


def test_pickle_with_a_released_name_is_loaded():
    assert stored_names.unpickle(f"c{RELEASED}\nStream\n.".encode()) is Stream
