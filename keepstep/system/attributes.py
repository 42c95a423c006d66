"""Reads the attributes of a script's objects without running their properties, `__getattr__` or `__getattribute__`."""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from types import MemberDescriptorType
from typing import Any

_variables_of_class = vars(type)["__dict__"].__get__  # unlike `vars`, this bypasses a metaclass


def slots_of(cls: type) -> dict[str, MemberDescriptorType]:
    """Return the descriptors of the slots that a class and its bases declare.

    Those of the bases come first. Snapshots store an instance's values in this order.
    """
    return {
        name: slot
        for variables in map(_variables_of_class, reversed(cls.__mro__))
        if "__slots__" in variables
        for name, slot in variables.items()
        if type(slot) is MemberDescriptorType
    }


def filled_slots(value: object) -> dict[str, Any]:
    """Return the contents of an instance's slots, except the empty ones."""
    contents = {}
    for name, slot in slots_of(type(value)).items():
        with contextlib.suppress(AttributeError):
            contents[name] = slot.__get__(value)
    return contents


def attributes_of(value: object) -> dict[str, Any]:
    """Return a new dictionary with the entries of an instance's `__dict__` and its filled slots."""
    attributes: dict[str, Any] = {}
    # Reading the `__dict__` of an `OrderedDict` creates it. A drill would see that as a change.
    if type(value).__dictoffset__ and type(value) is not OrderedDict:
        with contextlib.suppress(AttributeError, TypeError):  # a native type need not expose its dictionary
            attributes = dict.copy(object.__getattribute__(value, "__dict__"))
    attributes.update(filled_slots(value))
    return attributes
