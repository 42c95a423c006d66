"""A new object at the address of a dead one does not take on that one's treatment."""

import pytest

from keepstep.transparent.snapshot import Heap
from tests.unit.transparent.snapshot.driver import InlineStorages
from tests.unit.transparent.snapshot.running import assert_restorable, write_script

AT_ADDRESS = """
    import collections, itertools
    def at_address(address, make):
        others = []
        while id(made := make()) != address:
            others.append(made)
            if len(others) == 100_000:  # a restore may have kept the old object alive
                break
        return made
"""


@pytest.mark.slow
def test_iterator_in_the_place_of_a_walked_large_list_keeps_its_source(tmp_path):
    source = """
    numbers = itertools.count()
    class Large(list):  # unlike a plain list, it returns its memory at once
        __slots__ = ()
    held = [Large([numbers] * 1100)]
    seen = []
    for step in range(3):
        commit()
        if step == 0:
            held[0:] = [at_address(id(held.pop()), lambda: itertools.tee(numbers, 1)[0])]
        seen.append((next(numbers), next(held[0])))
    report(seen)
    """
    assert_restorable(write_script(tmp_path, AT_ADDRESS + source), tmp_path)


@pytest.mark.slow
def test_empty_table_of_hooks_in_the_place_of_a_filled_one_is_restored(tmp_path):
    source = """
    held = [collections.OrderedDict(a=1)]
    for step in range(2):
        commit()
        if step == 0:
            held[0:] = [at_address(id(held.pop()), collections.OrderedDict)]
    report(held)
    """
    assert_restorable(write_script(tmp_path, AT_ADDRESS + source), tmp_path)


def test_stored_object_is_looked_up_before_its_holder_is_overwritten():
    """The attributes of a later phase's optimizer may have the address, and so the origin, of any earlier dict."""
    state = []
    attributes = {"other": 1}

    class Store(InlineStorages):
        def named(self):
            return {id(state): "state"}

        def resolve(self, name):
            return attributes[name]

    heap = Heap(Store(), isolated=True)
    heap._roots = lambda frames, extra: {"attributes": attributes, "<extra>": extra}
    heap.capture([], state)
    image = heap.image()
    attributes["state"] = state
    assert heap.restore(image, []) is state and attributes == {"other": 1}
