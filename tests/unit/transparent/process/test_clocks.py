"""A restored rank's monotonic clocks continue the lost rank's. The patch is permanent, so each case has a process."""

from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

PRELUDE = """
import sys, threading, time
from keepstep.system.linux import CLOCK_BOOTTIME
from keepstep.transparent.process import clocks

DAY_NS = 86400 * 10**9
NODE = clocks.read()

def reading(lead_days, age_days=0):
    return clocks.ClockReading(NODE.wall_ns - age_days * DAY_NS, *(ns + lead_days * DAY_NS for ns in NODE[1:]))

def days(seconds):
    return round((seconds * 1e9 - NODE.monotonic_ns) / DAY_NS)
"""


@pytest.fixture
def run(tmp_path):
    def run_script(text):
        script = tmp_path / "script.py"
        script.write_text(PRELUDE + textwrap.dedent(text))
        done = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stderr

    return run_script


@pytest.mark.parametrize("lead_days", [30, -30])
def test_every_name_of_a_clock_continues(run, lead_days):
    run(f"""
        import functools, pickle, timeit
        from time import monotonic, perf_counter_ns

        seconds = [monotonic, time.perf_counter, timeit.default_timer, lambda clock=monotonic: clock()]
        seconds += [functools.partial(time.clock_gettime, clock) for clock in (1, 4, 6)]
        nanoseconds = [time.monotonic_ns, perf_counter_ns, lambda: time.clock_gettime_ns(1)]
        for clock in (seconds + nanoseconds) * 100:  # the interpreter specializes these calls
            clock()
        pickled = pickle.dumps(monotonic)
        clocks.continue_from(reading({lead_days}))
        assert all(days(clock()) == {lead_days} for clock in seconds)
        assert all(days(clock() / 1e9) == {lead_days} and type(clock()) is int for clock in nanoseconds)
        assert (time.clock_gettime_ns(CLOCK_BOOTTIME) - NODE.boot_ns) // DAY_NS == {lead_days}
        assert round((time.clock_gettime_ns(time.CLOCK_REALTIME) - NODE.wall_ns) / DAY_NS) == 0
        assert days(clocks.read().monotonic_ns / 1e9) == {lead_days}
        assert pickle.dumps(monotonic) == pickled
    """)


def test_pause_counts_only_within_a_job(run):
    run("""
        clocks.continue_from(reading(30, age_days=2))
        assert days(time.monotonic()) == 32
        clocks.continue_from(reading(30, age_days=2), counts_pause=False)
        assert days(time.monotonic()) == 30
        clocks.continue_from(reading(30, age_days=-2))  # this node's wall clock is behind
        assert days(time.monotonic()) == 30
    """)


def test_nothing_is_patched_without_need(run):
    run("""
        clocks.continue_from(None)
        clocks.continue_from(reading(-2, age_days=2))
        clocks.set_offsets(clocks.offsets())
        assert time.monotonic.__self__ is time
    """)


def test_keepstep_reads_the_nodes_clock(run):
    run("""
        clocks.continue_from(reading(30))
        assert days(eval("time.monotonic()", {"__name__": "keepstep.worker", "time": time})) == 0
        assert days(eval("time.monotonic()", {"time": time})) == 30
    """)


def test_running_waits_keep_their_deadlines(run, tmp_path):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "polling.py").write_text(
        "from time import monotonic as now\n"
        "def poll(is_done):\n"
        "    deadline = now() + 100\n"
        "    while now() < deadline and not is_done():\n"
        "        pass\n"
        "    return now() < deadline\n"
    )
    run("""
        import asyncio, concurrent.futures
        sys.path.append(sys.path[0] + "/site-packages")
        import polling

        waiting, shifted = threading.Event(), threading.Event()

        async def shift():
            async with asyncio.timeout(100):
                clocks.continue_from(reading(30))
                await asyncio.sleep(0.01)

        with concurrent.futures.ThreadPoolExecutor() as pool:
            results = pool.map(polling.poll, [lambda: waiting.set() or shifted.wait(100)], timeout=100)
            waiting.wait(100)
            try:
                asyncio.run(shift())
            finally:
                shifted.set()
            assert list(results) == [True]
    """)


def test_clock_that_cannot_be_redirected_gives_a_notice(run):
    run("""
        clocks._FUNCTIONS["perf_counter"] = lambda: 0.0
        clocks.continue_from(reading(30))
        assert days(time.monotonic()) == 0
        assert "do not continue" in clocks.notices.take_unsent()[0]
    """)


@pytest.mark.extended
@pytest.mark.slow
def test_compiler_builds_the_same_graphs(run):
    run("""
        import torch
        from torch._dynamo.utils import counters

        graphs = []

        @torch.compile(backend=lambda graph, inputs: graphs.append(graph.code) or graph)
        def timed(x):
            x = x.sin()
            now = time.perf_counter()
            return x.cos(), now

        def compile_anew():
            torch.compiler.reset()
            counters.clear()
            graphs.clear()
            for _ in range(3):
                timed(torch.ones(2))
            return list(graphs), dict(counters["frames"]), counters["graph_break"].total()

        before = compile_anew()
        clocks.continue_from(reading(30))
        assert days(timed(torch.ones(2))[1]) == 30 and graphs == before[0]
        assert compile_anew() == before
    """)


@pytest.mark.extended
@pytest.mark.slow
def test_loader_workers_have_their_ranks_clocks(run):
    run("""
        import torch
        from keepstep.transparent import loaders

        def collate(batch):
            return time.monotonic()

        if __name__ == "__main__":
            loaders.install()
            clocks.continue_from(reading(30))
            for context in ("fork", "spawn"):
                options = dict(num_workers=1, collate_fn=collate, multiprocessing_context=context)
                assert list(map(days, torch.utils.data.DataLoader([0], **options))) == [30]
    """)
