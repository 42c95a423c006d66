"""Threads of libraries: which turn protection off, which make a recovery unverified, and which are harmless."""

import ast
import shutil
import sys
import textwrap

import pytest

from tests.unit.transparent.snapshot.running import (
    PYTHONS,
    SCRIPTS,
    assert_restorable,
    record,
    restore,
    write_script,
)

pytestmark = pytest.mark.slow

PRELUDE = """
import concurrent.futures, logging.handlers, multiprocessing.pool, os, queue, sys, threading, time
sys.path.insert(0, os.path.abspath("site-packages"))
import background
batches = None

def settle():
    '''Wait until all other threads sleep.'''
    quiet = 0
    while quiet < 3:
        time.sleep(0.002)
        try:
            states = [open(f"/proc/self/task/{task}/stat").read().rpartition(")")[2][1] for task in os.listdir("/proc/self/task")]
        except OSError:
            continue
        quiet = quiet + 1 if states.count("S") == len(states) - 1 else 0

def capture():
    settle()
    snapshot = heap.capture([sys._getframe(1)], None)
    return list(map(str, snapshot.problems)), list(snapshot.omissions)
"""
# Each case runs in a fork, which has none of the others' threads.
CASE = """
if os.fork() == 0:
    try:
{source}
        found = capture()
        with open({name!r}, "w") as file:
            file.write(repr(found))
        print(held, batches)  # a variable that is never read is not captured
    except BaseException:
        with open({name!r}, "w") as file:
            file.write(repr(([repr(sys.exception())], ["failed"])))
    os._exit(0)
os.wait()
"""
PREFETCHERS = {
    "for each epoch": (
        "held = background.PerEpoch(range(9)); batches = iter(held); next(batches)",
        "PerEpoch",
    ),
    "in the user's dataset": (
        "held = background.PerEpoch(time.sleep(n) or 1 for n in (0, 600)); batches = iter(held); next(batches)",
        "PerEpoch",
    ),
    "subclass": ("held = background.Subclass(range(9))", "Subclass"),
    "ended subclass": ("held = background.Subclass(range(9), 0); held.join()", "Subclass"),
    "empty queue": ("held = background.Slow(); held.get()", "Slow"),
    "started late": ("[capture() for _ in range(3)]; held = background.Slow(); held.get()", "Slow"),
    "condition": ("held = background.WithCondition()", "WithCondition"),
    "polling": ("held = background.Polling()", "Polling"),
    "no queue": ("held = background.OneAhead()", "OneAhead"),
    "event loop": ("held = background.InEventLoop(); held.get()", "InEventLoop"),
}
UNCOPYABLE = {
    "SimpleQueue": "held = iter(background.PerEpoch(range(9), 0, lambda _: queue.SimpleQueue())); next(held)",
    "imap": "pool = multiprocessing.pool.ThreadPool(1); held = pool.imap(time.sleep, [600])",
    "map": "held = concurrent.futures.ThreadPoolExecutor(1).map(time.sleep, [600])",
    "child": "held = background.InChild()",
}
CHANGERS = {
    "dict": ("held = {'rate': 1}; background.later(background.decay, held)", "held"),
    "setattr": ("held = logging.Filter(); background.later(background.assign, held, 'name')", "held"),
    "callback": ("held = []; background.later(held.append, 1)", "held"),
    "timer": ("held = {}; threading.Timer(600, lambda: held.update(stop=True)).start()", "held"),
    "timer and event": ("held = threading.Event(); threading.Timer(600, held.set).start()", "held"),
    "coroutine": ("held = {'rate': 1}; background.in_event_loop(held)", "held"),
    "generator": ("held = background.later(background.draw)", "<random>"),
    "late logger": ("capture(); held = background.Logger()", "held.records"),
}
HARMLESS = {
    "logger": "held = background.Logger(); held.write(0)",
    "busy logger": "held = background.Logger(); held.write(600); held.write(0)",
    "monitor that logs": "held = background.Logger(); background.later(held.records.put, 0)",
    "spent in the setup": "held = background.Subclass([1]); next(held); held.join()",
    "heartbeat": "held = background.Heartbeat({'step': 0})",
    "private state": "held = background.later(background.decay, {'rate': 1})",
    "watchdog": "held = threading.Timer(600, lambda: os._exit(1)); held.start()",
    "listener": "held = logging.handlers.QueueListener(queue.Queue(), logging.NullHandler()); held.start()",
    "executor": "held = concurrent.futures.ThreadPoolExecutor(1); held.submit(int).result()",
    "pool": "held = multiprocessing.pool.ThreadPool(1)",
}


def write(folder, source):
    (folder / "site-packages").mkdir()
    shutil.copy(SCRIPTS / "background_library.py", folder / "site-packages" / "background.py")
    return write_script(folder, PRELUDE + textwrap.dedent(source))


def run_cases(folder, sources, imports="", python=sys.executable):
    """Return the problems and the omissions of a capture after each source."""
    cases = [
        CASE.format(name=name, source=textwrap.indent(source, " " * 8)) for name, source in sources.items()
    ]
    # Each is compiled by itself, because a capture analyzes all the code of its frame.
    script = "".join(f"exec({case!r})\n" for case in cases)
    record(write(folder, f"{imports}{script}report(None)"), folder, python)
    return {name: ast.literal_eval((folder / name).read_text()) for name in sources}


@pytest.fixture(scope="module", params=PYTHONS)
def found(request, tmp_path_factory):
    sources = {name: source for name, (source, _) in (PREFETCHERS | CHANGERS).items()}
    return run_cases(
        tmp_path_factory.mktemp("threads"), sources | UNCOPYABLE | HARMLESS, python=request.param
    )


@pytest.mark.parametrize("name", PREFETCHERS)
def test_a_prefetcher_is_reported_by_its_loader(found, name):
    (problem,), _ = found[name]
    assert problem.startswith(f"held: this {PREFETCHERS[name][1]} of background prefetches in a thread")
    assert "DataLoader with num_workers > 0" in problem


def test_a_prefetcher_of_monai_is_reported_with_its_own_alternative(tmp_path):
    # PyTorch's loader would lack MONAI's collation and seeding.
    imports = "import importlib; os.link(background.__file__, 'site-packages/monai.py')\n"
    imports += "importlib.invalidate_caches(); import monai\n"
    found = run_cases(tmp_path, {"loader": "held = monai.Subclass(range(9))"}, imports)
    (problem,), _ = found["loader"]
    assert "Use monai.data.DataLoader with num_workers > 0" in problem


@pytest.mark.parametrize("name", UNCOPYABLE)
def test_work_in_progress_is_reported_by_its_variable(found, name):
    problems, _ = found[name]
    assert problems[0].startswith("held")


@pytest.mark.parametrize("name", CHANGERS)
def test_a_thread_that_may_change_a_variable_is_an_omission(found, name):
    problems, (omission,) = found[name]
    assert not problems
    assert omission.startswith(f"{CHANGERS[name][1]}: a thread of ")


@pytest.mark.parametrize("name", HARMLESS)
def test_a_thread_that_changes_nothing_is_not_reported(found, name):
    assert found[name] == ([], [])


@pytest.mark.parametrize("is_the_scripts", [False, True])
def test_a_prefetcher_is_a_problem_for_as_long_as_the_script_holds_it(tmp_path, is_the_scripts):
    source = f"""
        class Own(background.PerEpoch):
            def fill(self, ready):
                super().fill(ready)
            def __iter__(self):
                yield from super().__iter__()
        loader = (Own if {is_the_scripts} else background.PerEpoch)(range(24), 20)
        is_protected = []
        for batch in loader:
            is_protected.append(not capture()[0])
        del loader
        for _ in range(16):
            problems, _ = capture()
        report((any(is_protected), problems))
    """
    assert record(write(tmp_path, source), tmp_path)["outcome"] == "(False, [])"


@pytest.mark.parametrize(
    ("target", "pause_s"),
    [
        ("background.fill_after", 0.5),
        ("background.fill_after", 600),
        ("lambda *args: background.fill_after(*args)", 600),
    ],
)
def test_a_warm_ups_thread_ends_before_the_restore_or_is_named(tmp_path, target, pause_s):
    source = f"""
        ready = queue.Queue()
        thread = background.start({target}, {pause_s} if os.path.exists("0000.pages") else 0, ready)
        settle()
        commit()
        if {pause_s} < 1:
            thread.join()
        report((ready.qsize(), "thread" in heap.assumptions.unverified))
    """
    script = write(tmp_path, source)
    assert record(script, tmp_path)["problems"] == []
    assert restore(script, tmp_path)[0]["outcome"] == repr((1, pause_s > 1))


def test_a_logger_empties_its_restored_queue(tmp_path):
    source = """
        logger = background.Logger(size=1)
        is_restored = lambda: "restore" in sys.argv
        if not is_restored():
            logger.write(600)
            logger.write(0)
        settle()
        commit()
        flush = background.start(logger.records.join)
        flush.join(20 if is_restored() else 0)
        report(flush.is_alive())
    """
    script = write(tmp_path, source)
    assert record(script, tmp_path)["problems"] == []
    assert restore(script, tmp_path)[0]["outcome"] == "False"


def test_an_iterator_without_a_variable_is_reported_by_its_loader(tmp_path):
    source = """
        class Loader:
            def __iter__(self):
                return background.Subclass(range(9))
        loader = Loader()
        for batch in loader:
            report(capture()[0])
    """
    assert record(write(tmp_path, source), tmp_path)["outcome"].startswith("['loader: this Subclass")


def test_a_restore_cancels_a_timer_that_the_rank_had_cancelled(tmp_path):
    source = """
        watchdog = threading.Timer(600, os.abort)
        watchdog.start()
        if "record" in sys.argv:
            watchdog.cancel()
        commit()
        report(watchdog.finished.is_set())
    """
    assert_restorable(write(tmp_path, source), tmp_path)


def test_a_survey_keeps_no_variable_of_a_thread_alive(tmp_path):
    source = """
        import weakref
        class Batch: pass
        batches = [Batch() for _ in range(4)]
        second = weakref.ref(batches[-2])
        loader = background.Subclass(iter(batches.pop, None), 1)
        capture()
        next(loader), next(loader)
        settle()
        report(second())
    """
    assert record(write(tmp_path, source), tmp_path)["outcome"] == "None"


def test_real_libraries_are_told_apart(tmp_path):
    imports = "import fsspec.asyn, rich.progress, torch, tqdm\nfrom torchdata import nodes\n"
    loader = "held = nodes.Loader(nodes.{}); batches = iter(held); next(batches)"
    sources = {
        "prefetcher": loader.format("Prefetcher(nodes.IterableWrapper(range(99)), 2)"),
        "mapper": loader.format("ParallelMapper(nodes.IterableWrapper(range(99)), abs, 2)"),
        "tensor": "held = torch.ones(2); background.later(background.halve, held)",
        "view": "held = torch.ones(2); background.later(background.halve, held.detach())",
        "store": "held = torch.distributed.HashStore()",
        "custom class": "held = torch.classes.profiling._ScriptProfile()",
        "packed weights": "held = torch.ao.nn.quantized.dynamic.Linear(2, 2)",
        "pipe": "held = __import__('multiprocess').Pipe()[0]",
        "tqdm": "held = tqdm.tqdm(range(9))",
        "rich": "held = rich.progress.Progress(); held.start()",
        "fsspec": "held = bool(fsspec.asyn.get_loop())",
    }
    found = run_cases(tmp_path, sources, imports)
    for name in ("prefetcher", "mapper"):
        assert found[name][0][0].startswith("held: this Loader of torchdata prefetches"), found
    for name in ("tensor", "view"):
        assert found[name][1][0].startswith("held: a thread of background")
    assert [found[name] for name in ("tqdm", "rich", "fsspec", "packed weights")] == [([], [])] * 4
    for name in ("store", "custom class"):
        assert found[name][1][0].startswith("held: the contents of this"), found[name]
    assert "has state in another process" in found["pipe"][0][0]
