"""Native settings and counters that a script changes after its first commit point reach a replacement."""

import ast
import decimal

import pytest

from keepstep.transparent.drill.verdict import matters
from keepstep.transparent.snapshot import Heap, compare, decode
from keepstep.transparent.snapshot.interpreter.process import ProcessState
from tests.unit.transparent.snapshot.driver import InlineStorages
from tests.unit.transparent.snapshot.running import record, restore, write_script

pytestmark = pytest.mark.slow


def outcomes(folder, source):
    """Return the script's outcome, and that of a process that has restored its last snapshot."""
    script = write_script(folder, source)
    original = record(script, folder)
    assert original["problems"] == []
    for early in sorted(folder.glob("*.pages"))[:-1]:
        early.unlink()
    (restored,) = restore(script, folder)
    assert "error" not in restored, restored["error"]
    return ast.literal_eval(original["outcome"]), ast.literal_eval(restored["outcome"])


@pytest.mark.extended
def test_settings_are_restored(tmp_path):
    original, restored = outcomes(
        tmp_path,
        """
        import csv, decimal, sys, warnings, numpy, torch
        held = decimal.getcontext()
        backends = torch.backends
        def change():
            held.rounding, held.traps[decimal.DivisionByZero] = decimal.ROUND_DOWN, False
            numpy.seterr(divide="raise")
            numpy.set_printoptions(precision=2)
            warnings.simplefilter("error", FutureWarning)
            sys.setrecursionlimit(4321)
            csv.field_size_limit(99)
            torch.set_flush_denormal(True)
            torch.set_num_threads(3)
            torch.set_default_dtype(torch.float64)
            torch.set_default_device("meta")
            torch.set_autocast_enabled("cpu", True)
            torch.set_autocast_dtype("cpu", torch.float16)
            torch._C._set_deterministic_fill_uninitialized_memory(False)
            backends.cuda.matmul.allow_bf16_reduced_precision_reduction = False
            backends.cudnn.conv.fp32_precision = "ieee"
            backends.mkldnn.matmul.fp32_precision = "bf16"
        def observe():
            held.prec = 3
            return repr([
                decimal.Decimal(2) / 3, decimal.Decimal(2) / 0, numpy.geterr(), numpy.array([1 / 3]),
                warnings.filters[0], sys.getrecursionlimit(), csv.field_size_limit(), float("1e-310") * 2,
                torch.get_num_threads(), torch.zeros(1), torch.is_autocast_enabled("cpu"),
                torch.get_autocast_dtype("cpu"), torch.utils.deterministic.fill_uninitialized_memory,
                backends.cuda.matmul.allow_bf16_reduced_precision_reduction, backends.cudnn.conv.fp32_precision,
                backends.cudnn.rnn.fp32_precision, backends.mkldnn.matmul.fp32_precision,
            ])
        for step in range(3):
            if step == 2: change()
            commit()
        report(observe())
        """,
    )
    assert restored == original


@pytest.mark.extended
def test_each_function_continues_with_the_graph_that_the_lost_rank_used(tmp_path):
    original, restored = outcomes(
        tmp_path,
        """
        import torch
        torch.set_num_threads(1)
        def backend(graph, inputs):
            dynamic = any(isinstance(value, torch.SymInt) for value in inputs)
            return lambda *values: [result + dynamic for result in graph(*values)]
        @torch.compile(backend=backend)
        def short_batch(x): return x * 2
        @torch.compile(backend=backend)
        def evaluated(x): return x * 3
        @torch.compile(backend=backend)
        def only_evaluated(x): return x * 4
        @torch.compile(backend=backend)
        def just_changed(x): return x * 5
        for step in range(6):
            short_batch(torch.zeros(7 if step == 2 else 48))
            if step == 3:
                with torch.no_grad(): evaluated(torch.zeros(64)), only_evaluated(torch.zeros(64))
            evaluated(torch.zeros(48))
            just_changed(torch.zeros(7 if step == 5 else 48))
            commit()
        functions = short_batch, evaluated, only_evaluated
        report(([int(function(torch.zeros(48))[0]) for function in functions], heap.assumptions.unverified))
        """,
    )
    assert restored[0] == original[0] == [1, 0, 1]
    assert restored[1].startswith("torch.compile had compiled just_changed again")


@pytest.mark.extended
def test_status_gives_the_reason_of_a_restore_with_dynamic_sizes_beforehand(tmp_path):
    original, restored = outcomes(
        tmp_path,
        """
        import torch
        torch.set_num_threads(2)
        @torch.compile(backend="eager")
        def short_batch(x): return x * 2
        for step in range(6):
            short_batch(torch.zeros(7 if step == 2 else 48))
            commit()
        report((heap.why_unverified(), heap.assumptions.unverified))
        """,
    )
    assert original[0] == restored[1]
    assert original[0].startswith("torch.compile had compiled short_batch again")


def test_decimal_context_that_an_asyncio_task_holds_does_not_fail_a_drill():
    heap = Heap(InlineStorages(), isolated=True)
    process = ProcessState()
    before = decode(heap.capture((), process.capture()).pages)
    _held = decimal.getcontext()
    found = compare(before, decode(heap.capture((), process.capture()).pages))
    assert found and not any(map(matters, found))
