"""Attributes are read from dictionaries and slots, and none of the object's code runs."""

from keepstep.system.attributes import attributes_of, slots_of


class Base:
    __slots__ = ("empty", "inherited")


class Slotted(Base):
    __slots__ = ("own",)


class Guarded(Slotted):
    def __getattribute__(self, name):
        raise RuntimeError(f"{name} was looked up")


def test_slots_of_bases_come_first():
    assert list(slots_of(Slotted)) == ["empty", "inherited", "own"]


def test_redeclared_slot_is_read_as_the_instance_would_read_it():
    class Redeclaring(Base):
        __slots__ = ("inherited",)

    value = Redeclaring()
    Base.inherited.__set__(value, "hidden")
    value.inherited = "visible"
    assert attributes_of(value) == {"inherited": "visible"}


def test_dictionary_and_filled_slots_are_read_without_a_lookup():
    value = Guarded()
    value.inherited = 1
    value.own = 2
    value.in_dictionary = 3
    assert attributes_of(value) == {"inherited": 1, "own": 2, "in_dictionary": 3}
