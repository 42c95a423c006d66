"""The census against a real heap, with libraries that are defined by their source text."""

import copy
import os
import sys
import tempfile
import textwrap
import types

import pytest
import torch

from keepstep.transparent import notices
from keepstep.transparent.census import exemptions, inventory, service, streams
from keepstep.transparent.census.service import Census
from keepstep.transparent.integrations import catalog
from keepstep.transparent.snapshot import Heap
from keepstep.transparent.snapshot.modules import UserModules
from tests.unit.transparent.snapshot.driver import InlineStorages


class Rank:
    """Passes commit points in a process whose only modules are the test's libraries."""

    def __init__(self, monkeypatch):
        catalog.declare()
        self._monkeypatch = monkeypatch
        self._modules = {}
        monkeypatch.setattr(inventory, "sys", types.SimpleNamespace(modules=self._modules))
        monkeypatch.setattr(service, "SLICE_S", 1.0)
        # Other test modules, and any threads that they left running, are not part of this "script".
        monkeypatch.setattr(UserModules, "current", lambda self: {})
        monkeypatch.setattr("keepstep.transparent.snapshot.interpreter.threads._other_stacks", dict)
        self.heap = Heap(InlineStorages())
        self.reports = []
        self.census = Census(self.heap, lambda *verdict: self.reports.append(verdict))
        self.held = []
        self.step = 0

    def install(self, source, name="library"):
        module = self._modules[name] = types.ModuleType(name)
        module.__file__ = f"/site-packages/{name}.py"
        self._monkeypatch.setitem(sys.modules, name, module)
        exec(textwrap.dedent(source), vars(module))
        return module

    def watch(self, module):
        self._modules[module.__name__] = module

    def commit(self, count=1):
        for _ in range(count):
            self.census.at_commit_point(self.step)
            assert not self.heap.capture((), self.held).problems
            self.census.after_capture()
            self.step += 1

    @property
    def adopted(self):
        return {name for _, name in self.heap.adopted}


@pytest.fixture
def rank(monkeypatch):
    return Rank(monkeypatch)


STATEFUL = {
    "global": ("state = 1000", "state += 1"),
    "new global": ("", "state = 1"),
    "deleted global": ("state = 1", "del state"),
    "nested container": ("state = {'a': ([],)}", "state['a'][0].append(1)"),
    "renamed key": ("state = {'a': 1}", "state['b'] = state.pop('a')"),
    "long list": ("state = [0] * 200_000", "state[777] = 1"),
    "large array": ("import numpy; state = numpy.zeros(1 << 20)", "state[777] = 1"),
    "moved item": ("state = [[1], []]", "state[1].append(state[0].pop())"),
    "instance": ("class A: pass\nstate = A(); state.n = 0", "state.n = 1"),
    "slot": ("class A: __slots__ = ('n',)\nstate = A(); state.n = 0", "state.n = 1"),
    "closure": (
        "def make():\n n = 0\n def f():\n  nonlocal n; n += 1\n return f\nstate = make()",
        "state()",
    ),
    "function attribute": ("def state(): pass", "state.calls = 1"),
    "default argument": ("def state(seen=[]): seen.append(1)", "state()"),
    "cached singleton": (
        "import functools, random; state = functools.cache(lambda: random.Random(0)); state()",
        "state().random()",
    ),
    "context variable": ("import contextvars; state = contextvars.ContextVar('n')", "state.set(1)"),
    "count": ("import itertools; state = itertools.count()", "next(state)"),
    "iterator": ("state = iter(range(9))", "next(state)"),
    "generator": ("state = (n for n in range(9))", "next(state)"),
    "random": ("import random; state = random.Random(0)", "state.random()"),
    "numpy generator": ("import numpy; state = numpy.random.default_rng(0)", "state.random()"),
    "numpy legacy generator": ("import numpy; state = numpy.random.RandomState(0)", "state.rand()"),
    "torch generator": ("import torch; state = torch.Generator()", "torch.rand(1, generator=state)"),
    "tensor": ("import torch; state = torch.zeros(3)", "state.data[1] = 1"),
    "tensor subclass": (
        "import torch\nclass T(torch.Tensor): pass\nstate = torch.zeros(3).as_subclass(T)",
        "state.data[1] = 1",
    ),
    "seed sequence": ("import numpy; state = numpy.random.SeedSequence(0)", "state.spawn(1)"),
    "array": ("import numpy; state = numpy.zeros(3)", "state[1] = 1"),
}


@pytest.mark.parametrize(("source", "change"), STATEFUL.values(), ids=STATEFUL)
def test_changing_state_is_adopted_at_the_second_commit_point(rank, source, change):
    library = rank.install(source)
    rank.commit()
    assert not rank.census.passed
    exec(change, vars(library))
    rank.commit()
    assert rank.adopted == {"state"}
    rank.commit(2)
    assert rank.reports == [(True, "")]


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")
def test_first_use_of_a_lazy_import_leaves_the_job_verified(rank):
    rank.install("def double(x): return 2 * x", name="helpers")
    library = rank.install("lazy import colorsys, wave\nlazy from helpers import double")
    rank.commit()
    exec("double(colorsys.ONE_THIRD)", vars(library))
    rank.commit(3)
    assert rank.reports == [(True, "")]


@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs Python 3.14")
def test_class_is_not_watched_through_the_function_that_computes_its_annotations(rank):
    """PyTorch caches a set with `Tensor.__annotate__`, whose closure holds the dict of that class."""
    earlier = rank.install(
        "import functools; functions = functools.cache(lambda: {annotate})", name="earlier"
    )
    library = rank.install("class Sample:\n size: int")
    earlier.annotate = library.Sample.__annotate__
    earlier.functions()
    del earlier.annotate
    rank.commit()
    copy.copy(library.Sample())  # which caches `__slotnames__` in the class
    rank.commit(3)
    assert (rank.adopted, rank.reports) == (set(), [(True, "")])


def test_lock_of_a_first_progress_bar_is_not_adopted(rank, monkeypatch):
    monkeypatch.delattr("tqdm.tqdm._lock", raising=False)
    library = rank.install("import tqdm\nclass Bar(tqdm.tqdm): pass")
    rank.commit()
    library.Bar.get_lock()
    rank.commit(2)
    assert (rank.adopted, rank.reports) == (set(), [(True, "")])


def test_dict_that_the_baseline_creates_is_watched_even_at_the_address_of_a_captured_one(rank, monkeypatch):
    library = rank.install("class A: pass\nstate = A(); state.n = 0")
    covers = rank.heap.covers
    monkeypatch.setattr(rank.heap, "covers", lambda obj: covers(obj) or (rank.step < 2 and type(obj) is dict))
    rank.commit()
    library.state.n = 1
    rank.commit()
    assert rank.adopted == {"state"}


def test_class_attribute_is_adopted_under_the_module_that_defines_it(rank):
    library = rank.install("class Outer:\n class Inner:\n  calls = 0")
    rank.install("from library import Outer", name="client")
    rank.commit()
    library.Outer.Inner.calls += 1
    rank.commit()
    assert rank.heap.adopted == {("library", "Outer.Inner.calls")}


@pytest.mark.parametrize("kind", ["function attribute", "default argument"])
@pytest.mark.parametrize("registry", ["{'function': state}", "functools.cache(lambda f=state: [f])"])
def test_function_is_adopted_under_its_own_name_though_an_earlier_module_lists_it(rank, kind, registry):
    """`torch.load` caches a list of allowed functions, and `dcp.save` later fills an attribute of one."""
    source, change = STATEFUL[kind]
    earlier = rank.install("", name="earlier")
    library = rank.install(f"import functools\n{source}")
    earlier.registry = eval(registry, vars(library))
    rank.commit()
    exec(change, vars(library))
    rank.commit(2)
    assert rank.heap.adopted == {("library", "state")}
    assert rank.reports == [(True, "")]


def test_listed_function_is_watched_even_if_its_own_variable_is_not(rank, monkeypatch):
    monkeypatch.setitem(exemptions.NAMES, "library.state", "exempt in this test")
    earlier = rank.install("", name="earlier")
    library = rank.install("def state(): pass\nstate.calls = 0")
    earlier.registry = [library.state]
    rank.commit()
    library.state.calls = 1
    rank.commit()
    assert rank.heap.adopted == {("earlier", "registry")}


HARMLESS = {
    "C function": ("import ctypes\nlibc = ctypes.CDLL(None)", "libc.getpid()"),
    "C library": ("import ctypes\nloader = ctypes.LibraryLoader(ctypes.CDLL)", "loader['libm.so.6']"),
    "equal value": ("state = float('1.5')", "state = float('1.5')"),
    "lru_cache": ("import functools; state = functools.cache(lambda x: [x])", "state(1)"),
    "singledispatch": ("import functools; state = functools.singledispatch(lambda x: x)", "state(1)"),
    "abc": ("import abc\nclass A(abc.ABC): pass", "isinstance(1, A)"),
    "logger": ("import logging; state = logging.getLogger('library')", "state.debug('')"),
    "warning registry": ("", "__warningregistry__ = {'version': 1}"),
    "submodule": ("", "import json"),
    "instance dict": ("class A: pass\nstate = A(); state.n = []", "vars(state)"),
    "dynamo wrapper": ("import torch; state = torch._disable_dynamo(lambda: 1)", "state()"),
}


@pytest.mark.parametrize(("source", "change"), HARMLESS.values(), ids=HARMLESS)
def test_caches_are_not_adopted(rank, source, change):
    library = rank.install(source)
    rank.commit()
    exec(change, vars(library))
    rank.commit(2)
    assert not rank.adopted
    assert rank.reports == [(True, "")]


def test_seeding_torch_is_not_a_change(rank):
    rank.watch(torch.cuda)
    rank.commit()
    with torch.random.fork_rng():
        torch.manual_seed(1)
    rank.commit()
    assert not rank.adopted


def test_objects_that_the_script_holds_are_watched_only_once_it_drops_them(rank):
    library = rank.install("state = []")
    rank.held.append(library.state)
    rank.commit()
    library.state.append(1)
    rank.commit()
    assert not rank.adopted
    rank.held.clear()
    rank.commit(2)
    library.state.append(2)
    rank.commit()
    assert rank.adopted == {"state"}


def test_late_changes_and_late_imports_are_found(rank):
    library = rank.install("state = []")
    rank.commit(20)
    library.state.append(1)
    later = rank.install("calls = 0", name="later")
    rank.commit()
    later.calls += 1
    rank.commit()
    assert rank.adopted == {"state", "calls"}


UNCOPYABLE = {
    "native object": ("import hashlib; state = None", "state = hashlib.md5()"),
    "process-local object": (
        "from keepstep.transparent.snapshot import KeepOwn, register_rule\n"
        "class Handle: pass\nregister_rule(Handle, KeepOwn()); state = Handle(); state.calls = []",
        "state.calls.append(1)",
    ),
}


@pytest.mark.parametrize(("source", "change"), UNCOPYABLE.values(), ids=UNCOPYABLE)
def test_state_that_cannot_be_captured_fails_the_census_but_not_the_snapshot(rank, source, change):
    library = rank.install(source)
    rank.commit()
    exec(change, vars(library))
    rank.commit(3)
    ((passed, reason),) = rank.reports
    assert not passed and reason.startswith("library.state changes")


def test_adopted_state_that_becomes_uncopyable_fails_the_census_but_not_the_snapshot(rank):
    library = rank.install("import hashlib; state = []")
    rank.commit()
    library.state.append(1)
    rank.commit()
    library.state.append(library.hashlib.md5())
    rank.commit(2)
    assert [passed for passed, _ in rank.reports] == [True, False]


def test_adoption_that_a_replacement_cannot_build_fails_its_census_but_not_its_restore(rank, monkeypatch):
    source = "import threading; calls, worker = 0, None"
    library = rank.install(source)
    rank.commit()
    library.calls, library.worker = 7, library.threading.Thread()
    rank.commit()
    assert rank.adopted == {"calls", "worker"}

    replacement = Rank(monkeypatch)
    library = replacement.install(source)
    replacement.heap.capture((), replacement.held)
    replacement.heap.restore(rank.heap.image(), ())
    replacement.census.restored(0)
    replacement.commit(2)
    assert (library.calls, library.worker) == (7, None)
    ((passed, reason),) = replacement.reports
    assert not passed and reason.startswith("library.worker changes")


@pytest.mark.parametrize("after_capture", [False, True])
def test_scan_names_only_changes_that_the_restored_snapshot_may_lack(rank, monkeypatch, after_capture):
    library = rank.install("early, late, calls = [], [0], 0")
    rank.commit()
    library.early.append(1)
    rank.commit(5)
    monkeypatch.setattr(service, "SLICE_S", -1.0)
    library.late[0] = 1
    rank.commit()
    library.calls += 1
    step = rank.step
    if after_capture:
        monkeypatch.setattr(service, "SLICE_S", 1.0)
        rank.commit()
    assert rank.census.scan(step) == ["library.late"]
    rank.commit(3)
    assert rank.census.scan(rank.step) == []


@pytest.mark.parametrize(
    "change", ["Tool.calls += 1", "table['a']['b'] = 2", "items.append(1)", "names.add(1)", "tool.scale = 2"]
)
def test_common_changes_are_adopted_at_the_next_commit_point_without_a_slice(rank, monkeypatch, change):
    library = rank.install(
        "class Tool: calls = 0\ntable, items, names, tool = {'a': {'b': 1}}, [], set(), Tool()"
    )
    rank.commit(20)
    monkeypatch.setattr(service, "SLICE_S", -1.0)
    exec(change, vars(library))
    rank.commit()
    assert len(rank.adopted) == 1 and not rank.census.scan(rank.step - 1)


REGISTRY = """
    import hashlib, types
    class Entry:
        def __init__(self, name): self.name, self.modes = name, {"train": (name, [1.5])}
    def register(name): state[0] = {"entry": Entry(name), "load": lambda: name, "handle": HANDLE}
    state, HANDLE = [None], None
    register("a")
"""


@pytest.mark.parametrize(
    ("change", "lacked"),
    [
        ("register('a')", []),
        ("register('b')", ["library.state"]),
        ("state[0]['entry'].modes = {'eval': ('a', [1.5])}", ["library.state"]),
    ],
)
def test_registering_equal_contents_again_is_no_missed_change(rank, monkeypatch, change, lacked):
    library = rank.install(REGISTRY)
    rank.commit(20)
    monkeypatch.setattr(service, "SLICE_S", -1.0)
    exec(change, vars(library))
    rank.commit(2)
    assert rank.census.scan(rank.step) == lacked


@pytest.mark.parametrize("refused_by", ["trial", "capture"])
def test_registry_that_cannot_be_captured_fails_the_census_only_for_other_contents(
    rank, monkeypatch, refused_by
):
    if refused_by == "capture":
        monkeypatch.setattr(rank.heap, "why_not_adoptable", lambda module, name: None)
    library = rank.install(REGISTRY.replace("], None", "], hashlib.md5()"))
    rank.commit()
    library.register("a")
    rank.commit(2)
    assert rank.census.passed
    library.state[0]["entry"].name = "b"
    rank.commit(2)
    assert not rank.census.passed


def test_switch_to_an_equal_object_that_exists_already_is_a_change(rank, monkeypatch):
    library = rank.install("first, second = [], []; state = [first]")
    rank.commit(20)
    monkeypatch.setattr(service, "SLICE_S", -1.0)
    library.state[0] = library.second
    rank.commit(2)
    assert rank.census.scan(rank.step) == ["library.state"]


@pytest.mark.parametrize("value", ["[0] * 2_000_001", "bytearray(65 << 20)", "numpy.zeros(65 << 17)"])
def test_data_that_is_too_large_to_watch_fails_the_census(rank, value):
    rank.install(f"import numpy; state = {value}")
    rank.commit(3)
    ((passed, reason),) = rank.reports
    assert not passed and reason.startswith("library.state holds more data")


def test_inspection_runs_no_library_code(rank):
    library = rank.install(
        """
        calls = []
        def note(*args): calls.append(args)
        class Meta(type):
            __getattribute__ = __eq__ = __hash__ = note
        class Proxy(dict, metaclass=Meta):
            __getattribute__ = __eq__ = __hash__ = __len__ = __iter__ = __bool__ = __repr__ = note
        state = [Proxy(a=[])]
        """
    )
    library.calls.clear()
    rank.commit(3)
    assert not library.calls
    assert rank.census.passed


def test_internal_error_fails_the_census_without_raising(rank, monkeypatch):
    rank.install("state = [[] for _ in range(99)]")
    monkeypatch.setattr(inventory, "MAX_OBJECTS", 50)
    rank.commit(3)
    ((passed, reason),) = rank.reports
    assert not passed and "library.state leads to more than 50 objects" in reason


def test_prepared_baseline_ignores_the_warm_up_and_watches_what_it_built(rank):
    library = rank.install("calls, built, rebound = 0, [], None")
    service.prepare()
    library.calls, library.rebound = 1, []
    library.built.append([])
    rank.commit(2)
    assert not rank.adopted
    library.built[0].append(1)
    library.rebound.append(1)
    rank.commit()
    assert rank.adopted == {"built", "rebound"}


@pytest.mark.parametrize(
    ("base", "change"),
    [("set", "add(1)"), ("list", "append(1)"), ("dict", "update(a=1)"), ("deque", "append(1)")],
)
def test_change_in_a_subclass_of_a_container_is_found_in_its_step(rank, base, change):
    library = rank.install(f"from collections import deque\nclass Cache({base}): pass\nstate = Cache()")
    rank.commit(8)
    exec(f"state.{change}", vars(library))
    rank.commit()
    assert rank.adopted == {"state"} and rank.census.scan(rank.step - 1) == []


def test_shown_warnings_of_lightning_are_exempt(rank):
    library = rank.install(
        "from lightning_utilities.core.rank_zero import WarningCache\nshown = WarningCache()"
    )
    rank.commit()
    library.shown.add("once")
    rank.commit()
    assert rank.census.passed and not rank.adopted


def test_object_that_cannot_be_probed_does_not_count_as_unchanged(rank, monkeypatch):
    monkeypatch.setattr("keepstep.transparent.census.objects._probe_array", lambda values: 1 / 0)
    rank.install("import numpy; state = numpy.zeros(3)")
    rank.commit(2)
    assert rank.adopted == {"state"}


def test_object_that_the_script_has_changed_and_dropped_is_adopted(rank):
    library = rank.install("state = [0]")
    rank.held.append(library.state)
    rank.commit(2)
    library.state[0] = 1
    rank.commit()
    assert not rank.adopted
    rank.held.clear()
    rank.commit()
    assert rank.heap.covers(library.state) and rank.census.passed


def test_shared_object_of_an_uncapturable_variable_is_reported_while_the_script_holds_it(rank):
    library = rank.install("import hashlib; state = {'digest': hashlib.sha256(), 'options': []}")
    rank.commit(2)
    rank.held.append(library.state["options"])
    rank.commit()
    assert "library.state shares an object with the script" in rank.reports[-1][1]
    rank.held.clear()
    rank.commit(service.WITHHELD_STEPS)
    assert rank.census.passed


def test_cached_result_that_the_script_takes_is_reported_only_if_it_changes(rank):
    library = rank.install("import functools; mask = functools.cache(lambda size: [0] * size); mask(2)")
    rank.commit(2)
    rank.held.append(library.mask(2))
    rank.commit(2)
    assert rank.census.passed and not rank.adopted
    library.mask(2).append(1)
    rank.commit()
    assert not rank.census.passed and "library.mask" in rank.reports[-1][1]


def test_constants_of_a_library_are_not_adopted_for_the_script(rank):
    source = """
        import functools, ipaddress
        LOOPBACK = ipaddress.ip_address(1)
        is_available = functools.cache(lambda: True)
    """
    library = rank.install(source)
    rank.commit(2)
    rank.held += [library.LOOPBACK, library.is_available()]
    rank.commit(2)
    assert rank.census.passed and not rank.adopted


class Copy:
    """A library's wrapper of the console."""

    def __init__(self, *targets):
        self.targets = targets


@pytest.fixture
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "is_user_class", lambda cls: False)
    monkeypatch.setattr(notices, "_notices", [])
    with open(tmp_path / "console.log", "w") as file:
        yield file


def test_standard_stream_is_adopted_only_while_it_leads_to_a_log(rank, monkeypatch, log):
    monkeypatch.setattr(sys, "stdout", Copy(log))
    rank.commit(2)
    assert ("sys", "stdout") in rank.heap.adopted

    with open(os.devnull, "w") as nowhere:
        monkeypatch.setattr(sys, "stdout", Copy(nowhere))
        rank.commit()
    assert ("sys", "stdout") not in rank.heap.adopted


def test_standard_stream_that_cannot_be_captured_names_its_log(rank, monkeypatch, log):
    with tempfile.TemporaryFile() as unnamed:
        monkeypatch.setattr(sys, "stdout", Copy(log, unnamed))
        rank.commit(3)
    assert rank.census.passed
    assert [f"sys.stdout writes to {log.name}" in notice for notice in notices._notices] == [True]
