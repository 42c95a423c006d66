"""A patched built-in function stays the same object, and each of its callers reaches the handlers."""

from __future__ import annotations

import copy
import gc
import inspect
import itertools
import math
import pickle
import sys
import weakref
from types import BuiltinFunctionType

import pytest

from keepstep.patching import builtin_functions
from keepstep.patching.builtin_functions import implementation_of, redirect, unredirected
from keepstep.patching.patches import Patches


@pytest.fixture
def patch():
    installed = []

    def add(name, label):
        installed.append(patches := Patches())
        patches.function(math, name, lambda original, *args, **kwargs: f"{label}{original(*args, **kwargs)}")
        return patches

    yield add
    for patches in installed:
        patches.remove()


def traits(function):
    names = ("__name__", "__qualname__", "__module__", "__doc__", "__self__", "__class__")
    probes = (id, hash, repr, pickle.dumps, copy.deepcopy, inspect.signature, inspect.isbuiltin)
    return [getattr(function, name) for name in names] + [probe(function) for probe in probes]


def test_function_keeps_its_traits(patch):
    before = traits(math.erf)
    patch("erf", "a")
    assert math.erf(0) == math.erf.__call__(0) == "a0.0"
    assert traits(math.erf) == before


@pytest.mark.parametrize(
    ("name", "arguments"), [("erf", "0"), ("comb", "3, 2"), ("isclose", "1, 2, abs_tol=3"), ("log", "1")]
)
def test_call_that_the_interpreter_has_specialized_is_redirected(patch, name, arguments):
    call = eval(f"lambda function=math.{name}: function({arguments})")
    [expected] = {call() for _ in range(1000)}
    patches = patch(name, "a")
    assert {call() for _ in range(1000)} == {f"a{expected}"}
    patches.remove()
    assert call() == expected


@pytest.mark.parametrize("order", list(map("".join, itertools.permutations("abc"))))
def test_patches_are_removed_in_any_order(patch, order):
    layers = {label: patch("erf", label) for label in "abc"}
    for label in order:
        layers.pop(label).remove()
        assert str(math.erf(0)) == "".join(reversed(layers)) + "0.0"
    assert type(math.erf) is BuiltinFunctionType


def test_copies_are_not_redirected(patch):
    early = unredirected(math.erf)
    patch("erf", "a")
    assert early(0) == unredirected(math.erf)(0) == 0


def test_replacement_lives_as_long_as_its_function():
    function = unredirected(math.erf)
    references = sys.getrefcount(math)
    redirect(function, lambda: 1)
    first = weakref.ref(implementation_of(function))
    redirect(function, lambda: 2)
    gc.collect()
    assert first() is None and function() == 2
    second = weakref.ref(implementation_of(function))
    del function
    gc.collect()
    assert second() is None and sys.getrefcount(math) < references


def test_other_callables_are_rejected():
    with pytest.raises(TypeError, match="not a built-in function"):
        redirect(traits, len)


def test_unknown_python_build_gets_an_equal_stand_in(patch, monkeypatch):
    monkeypatch.setattr(builtin_functions, "_redirected_class", lambda: None)
    original = math.erf
    patch("erf", "a")
    assert math.erf(0) == "a0.0" and original(0) == 0
    assert math.erf in {original}
