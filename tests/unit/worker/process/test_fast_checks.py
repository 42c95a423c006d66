"""Each function of the C extension gives the result of its version in Python, and rejects invalid arguments."""

import enum
import gc
import random
import sys
import weakref
from array import array
from collections import OrderedDict, defaultdict, deque
from unittest import mock

import pytest

from keepstep.transparent.process import cpython
from keepstep.transparent.process.unchanged import Unchanged
from keepstep.transparent.snapshot.images.nodes import MAX_INLINE_TEXT, split_children
from keepstep.transparent.snapshot.large_data.writes import Words
from keepstep.transparent.snapshot.sharing import identities_of
from keepstep.transparent.snapshot.watch import referents
from keepstep.worker.process import native

pytestmark = pytest.mark.usefixtures("extension")


def in_python(function, *arguments):
    with mock.patch.object(native, "fast_checks", None):
        return function(*arguments)


class Text(str):
    pass


class Number(enum.IntEnum):
    ONE = 1


class Record:
    pass


def random_value(rng, depth=0):
    text = "x" * rng.choice([0, 2, MAX_INLINE_TEXT, MAX_INLINE_TEXT + 1])
    atoms = [None, ..., True, 7, 1 << 70, 0.5, 1j, text, sys.intern("name"), "é" + text, text.encode()]
    others = [Text("a"), Number.ONE, [1], {}, Record(), bytearray(1), NotImplemented]
    if depth < 5 and rng.random() < 0.4:
        length = rng.choice([0, 1, 2, 16, 17] if depth == 0 else [0, 1, 2])
        return tuple(random_value(rng, depth + 1) if index < 3 else index for index in range(length))
    return rng.choice(atoms if rng.random() < 0.85 else others)


@pytest.mark.parametrize("seed", range(3))
def test_children_are_split_and_identified_as_in_python(seed):
    rng = random.Random(seed)
    for _ in range(300):
        children = [random_value(rng) for _ in range(rng.randrange(6))]
        stored, links = split_children(iter(children))
        assert (stored, links) == in_python(split_children, children)
        assert all(kept is child or kept == [id(child)] for kept, child in zip(stored, children, strict=True))
        assert identities_of("box", stored) == in_python(identities_of, "box", stored)


def test_splitting_children_leaks_no_reference():
    child, text = Record(), "".join(["some", "text"])
    before = sys.getrefcount(child), sys.getrefcount(text)
    for _ in range(10):
        identities_of("box", split_children([child, text, (text, 1)])[0])
    assert (sys.getrefcount(child), sys.getrefcount(text)) == before


CONTAINER_CHANGES = (
    lambda items, value: items.__setitem__("a", value),
    lambda items, value: items.__setitem__("z", items.pop("a")),
    lambda items, value: items.__setitem__(0, value),
    lambda items, value: items.append(value),
    lambda items, value: items.add(value),
    lambda items, value: items.pop(),
    lambda items, value: items.clear(),
    lambda items, value: items.reverse(),
    lambda items, value: items.move_to_end("a"),
    lambda items, value: setattr(items, "a", value),
    lambda items, value: setattr(items, "default_factory", set),
    lambda items, value: None,
)


def random_container(rng):
    pairs = {key: object() for key in "abc"[: rng.randrange(4)]}
    record = Record()
    vars(record).update(pairs)
    sequences = [kind(pairs.values()) for kind in (list, deque, set)]
    return rng.choice(
        [dict(pairs), OrderedDict(pairs), defaultdict(list, pairs), vars(record), Record(), *sequences]
    )


@pytest.mark.parametrize("seed", range(3))
def test_signature_changes_exactly_when_the_referents_do(seed):
    rng = random.Random(seed)
    outcomes = set()
    for _ in range(300):
        objects = [random_container(rng) for _ in range(rng.randrange(1, 20))]
        before = list(map(referents, objects))
        unchanged = Unchanged(objects)
        try:
            rng.choice(CONTAINER_CHANGES)(rng.choice(objects), object())
        except (AttributeError, IndexError, KeyError, TypeError):
            continue  # the change does not suit the container
        is_same = all(map(cpython.same_items, map(referents, objects), before))
        assert unchanged.holds() == is_same
        outcomes.add(is_same)
    assert outcomes == {False, True}


def test_item_that_moves_to_the_next_container_changes_the_signature():
    first, second = [object()], []
    unchanged = Unchanged([first, second])
    second.append(first.pop())
    assert not unchanged.holds()


def test_links_are_kept_alive_only_if_the_signature_holds(extension):
    holder = [Record()]
    addresses, links = cpython.item_addresses([holder]), cpython.item_addresses(holder)
    signature = extension.signature(addresses)
    assert extension.has_signature(addresses, signature, links, held := [])
    assert held == holder
    holder.clear()
    assert not extension.has_signature(addresses, signature, links, held := [])
    assert held == []


@pytest.mark.parametrize("count", [0, 1, 100])
def test_changed_words_are_those_found_in_python(count):
    rng = random.Random(count)
    values = array("q", [rng.choice([0, -1, 1 << 40]) for _ in range(count)])
    addresses = array("q", [values.buffer_info()[0] + 8 * rng.randrange(count) for _ in range(count)])
    ours, reference = Words(addresses), in_python(Words, addresses)
    for _ in range(20):
        for index in rng.sample(range(count), min(count, rng.randrange(3))):
            values[index] ^= 1 << rng.randrange(63)
        assert ours.compare() == reference.compare()


def test_weak_reference_dies_with_its_object_although_the_collector_ignores_it(extension):
    plain, in_cycle = Record(), Record()
    in_cycle.itself = in_cycle
    references = extension.weak_references([plain, in_cycle])
    assert references == [weakref.ref(plain), weakref.ref(in_cycle)]
    assert not any(map(gc.is_tracked, references))
    del plain, in_cycle
    gc.collect()
    assert [reference() for reference in references] == [None, None]


@pytest.mark.parametrize(
    ("function", "arguments"),
    [
        ("signature", (b"odd",)),
        ("signature", ([],)),
        ("has_signature", (b"", b"", b"", ())),
        ("has_items", ((), b"")),
        ("has_memory", (b"",)),
        ("split_children", (7, 1, 1, 1)),
        ("identities", ((), 1)),
        ("read_versions", ([None], Record, 0, 0, 0)),
        ("sample", (bytes(8), b"", 24, 64)),
        ("sample", (b"", b"", 0, 64)),
        ("changed_words", (bytes(8), bytearray())),
        ("weak_references", ([7],)),
    ],
)
def test_invalid_arguments_raise(extension, function, arguments):
    with pytest.raises((TypeError, ValueError)):
        getattr(extension, function)(*arguments)
