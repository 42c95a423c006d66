"""What a capture reports, what it costs in pages, and that the script cannot tell that it happened."""

import ast

import pytest

from keepstep.transparent.problems import RestoreError
from keepstep.transparent.snapshot import Heap, compare, decode, differences
from tests.unit.transparent.snapshot.driver import InlineStorages
from tests.unit.transparent.snapshot.running import PYTHONS, record, write_script


def outcome(tmp_path, source, **options):
    report = record(write_script(tmp_path, source), tmp_path, **options)
    assert report["problems"] == []
    return ast.literal_eval(report["outcome"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ("hashlib.sha256()", "_hashlib.HASH cannot be read"),
        ("sqlite3.connect(':memory:').cursor()", "sqlite3.Cursor cannot be read"),
        ("socket.socketpair()[0]", "socket.socket cannot be read"),
        ("zlib.compressobj()", "zlib.Compress cannot be read"),
        ("multiprocessing.Queue()", "has state in another process"),
        ("concurrent.futures.Future()", "has not been waited for"),
        ("open(os.pipe()[0], 'rb')", "pipe or stream cannot be read again"),
    ],
)
def test_unreadable_state_is_reported_with_its_path(tmp_path, value, reason):
    script = f"""
        import concurrent.futures, hashlib, multiprocessing, os, socket, sqlite3, types, zlib
        def train():
            loader = types.SimpleNamespace(parts={{"first": [{value}]}})
            commit()
            return loader
        report(train() is None)
    """
    (problem,) = record(write_script(tmp_path, script), tmp_path)["problems"]
    assert problem.startswith("train().loader.parts['first'][0]: ") and reason in problem


@pytest.mark.slow
def test_unreadable_state_that_is_never_used_again_is_no_problem(tmp_path):
    script = """
        import hashlib
        direct, nested = hashlib.sha256(), {"hash": hashlib.sha256()}
        commit()
        del direct
        report(1)
    """
    assert outcome(tmp_path, script) == 1


@pytest.mark.slow
@pytest.mark.parametrize("python", PYTHONS)
def test_loops_in_c_are_reported(tmp_path, python):
    script = """
        import functools
        def step(x=0):
            commit()
            return 1
        def steps():
            yield step()
        class Trainer:
            def __init__(self): step()
            def __call__(self): step()
        sum(map(step, [1]))
        list(steps())
        for _ in enumerate(steps()): pass
        sorted([1], key=step)
        next(steps()), functools.partial(step, 1)(), Trainer()(), step(*[1]), [step() for _ in "a"]
        report(None)
    """
    problems = record(write_script(tmp_path, script), tmp_path, python)["problems"]
    assert [int(problem.split(":")[1]) for problem in problems] == [11, 12, 13, 14]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "body"),
    [
        ("", "time.sleep(1000)"),
        ("", "tasks.put(0); tasks.put(1)"),
        ("", "sum(iter(tasks.get, None))"),
        ("commit()", "tasks.get()"),
    ],
    ids=["busy", "prefetching", "loop in C", "started late"],
)
def test_a_thread_that_cannot_be_copied_is_reported(tmp_path, before, body):
    script = f"""
        import queue, threading, time
        started, tasks = threading.Event(), queue.Queue(1)
        def prefetch():
            started.set()
            {body}
        {before}
        threading.Thread(target=prefetch, name="feeder", daemon=True).start()
        started.wait()
        commit()
        report(None)
    """
    (problem,) = record(write_script(tmp_path, script), tmp_path)["problems"]
    assert problem.startswith("thread feeder: it runs prefetch()")


@pytest.mark.slow
def test_a_capture_runs_none_of_the_scripts_code(tmp_path):
    script = """
        import collections
        calls = []
        class Spy(list):
            def __getattribute__(self, name): calls.append(name); return super().__getattribute__(name)
            def __eq__(self, other): calls.append("eq")
            def __hash__(self): calls.append("hash"); return 0
            def __len__(self): calls.append("len"); return 0
            def __iter__(self): calls.append("iter")
            def __reduce_ex__(self, protocol): calls.append("reduce")
            __dict__ = __class__ = property(lambda self: calls.append("property"))
        spies = [Spy(), {Spy()}, collections.OrderedDict({Spy(): 1}), [Spy([1]) for _ in range(2000)], iter("ab")]
        calls.clear()
        for _ in range(5):
            commit()
        report((calls, next(spies[-1])))
    """
    assert outcome(tmp_path, script) == ([], "a")


@pytest.mark.slow
def test_objects_die_when_the_script_drops_them(tmp_path):
    script = """
        import weakref
        class Model: pass
        holder = {"models": [Model() for _ in range(20)]}
        for _ in range(5):
            commit()
        reference = weakref.ref(holder["models"][0])
        del holder
        report(reference() is None)
    """
    assert outcome(tmp_path, script)


@pytest.mark.slow
@pytest.mark.parametrize("python", PYTHONS)
def test_changes_to_objects_that_have_long_been_constant_are_captured(tmp_path, python):
    script = """
        import collections
        from keepstep.transparent.snapshot import differences
        class Plain: pass
        lists, dicts, plain = [[i] for i in range(9)], [{"a": 1.5} for _ in range(9)], [Plain() for _ in range(9)]
        ordered = [collections.OrderedDict(a=1, b=1) for _ in range(9)]
        for one in plain: one.x = 1
        def move(): lists[1].insert(0, lists[0].pop())
        def rename(): dicts[0]["b"] = dicts[0].pop("a")
        def same_address(): dicts[1]["a"] += 1; dicts[1]["a"] += 1
        def retype(): plain[0].x = True
        def reorder(): ordered[0].move_to_end("a")
        def changes(change):
            for _ in range(4): commit()
            before = heap.image()
            change()
            commit()
            return [path for path in differences(before, heap.image()) if "()" not in path]
        found = []
        for change in (move, rename, same_address, retype, reorder):
            found.append(changes(change))
        report(found)
    """
    assert outcome(tmp_path, script, python=python) == [
        ["lists[0][0]", "lists[1][0]", "lists[1][1]"],
        ["dicts[0]['a']", "dicts[0]['b']"],
        ["dicts[1]['a']"],
        ["plain[0].x"],
        ["ordered[0]"],
    ]


@pytest.mark.slow
@pytest.mark.parametrize("captures_until_scan", [0, 3])
def test_a_late_change_to_large_data_is_surfaced(tmp_path, captures_until_scan):
    script = f"""
        data = [{{"ids": [i], "raw": bytearray(8000)}} for i in range(2000)]
        for _ in range(4): commit()
        before = heap.scan_all()
        data[5]["ids"].append(0)
        for _ in range({captures_until_scan}): commit()
        found = heap.scan_all()
        commit()
        report((before, found, heap.covers(data[5]["ids"])))
    """
    assert outcome(tmp_path, script) == ([], ["data"], True)


@pytest.mark.slow
def test_an_adopted_global_that_becomes_unreadable_is_abandoned(tmp_path):
    script = """
        import hashlib, string
        string.cache = {}
        allowed = heap.why_not_adoptable("string", "cache")
        heap.adopt("string", "cache")
        string.cache["hash"] = hashlib.sha256()
        commit()
        report((allowed, heap.why_not_adoptable("string", "cache").partition(":")[0], list(heap.abandoned), list(heap.adopted)))
    """
    assert outcome(tmp_path, script) == (None, "string.cache['hash']", [("string", "cache")], [])


@pytest.mark.slow
def test_pages_stay_few_and_mostly_unchanged_while_the_state_grows():
    heap = Heap(InlineStorages(), isolated=True)
    state = {"constant": [[i] for i in range(1000)], "history": [], "losses": [0.0] * 5000}
    pages, new_bytes = (), []
    for step in range(600):
        state["history"].append({"step": step})
        state["losses"].append(step / 7)
        old, pages = pages, heap.capture((), state).pages
        new_bytes.append(sum(len(page) for page in pages if not any(page is one for one in old)))
    assert len(pages) < 16 and sorted(new_bytes)[-30] < 50_000
    assert Heap(InlineStorages(), isolated=True).restore(decode(pages), ()) == state


def test_differences_have_paths_and_values():
    shared = []
    images = [
        decode(Heap(InlineStorages(), isolated=True).capture((), value).pages)
        for value in ({"n": 1, "pair": [shared, shared]}, {"n": 1.0, "pair": [[], []]})
    ]
    assert differences(*images) == ["<extra>['n']", "<extra>['pair'][1]"]
    assert [type(one.right) for one in compare(*images)] == [float, str]


def test_incomplete_pages_are_rejected():
    pages = Heap(InlineStorages(), isolated=True).capture((), [[]]).pages
    with pytest.raises(RestoreError, match="cannot be decoded"):
        decode(pages[:1])
