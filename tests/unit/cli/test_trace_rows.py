"""Repairs, planned work and completed jobs in a trace are not failures."""

import itertools
import json
from datetime import datetime, timedelta

import pytest

from keepstep.cli.main import run
from keepstep.errors import UsageError
from keepstep.inputs import tables
from keepstep.sim.traces.trace import read
from keepstep.sim.traces.trace_options import TraceOptions

JOBS = """JobID|State|Start|End|NodeList
7|NODE_FAIL|2025-03-01T00:00:00|2025-03-06T08:00:00|gpu[01-32]
7.0|FAILED|2025-03-01T00:00:00|2025-03-06T08:00:00|gpu[01-32]
8|COMPLETED|2025-03-06T09:00:00|2025-03-12T08:00:00|gpu[30-39],big
9_1|FAILED|2025-03-06T09:00:00|2025-03-07T08:00:00|gpu01
10|CANCELLED by 1000|None|2025-03-08T08:00:00|None assigned
11|RUNNING|2025-03-21T09:00:00|Unknown|gpu02
"""
OUTAGES = """Cluster|NodeName|TimeStart|TimeEnd|State|Reason|User
a||2025-03-01T00:00:00|Unknown||Cluster Registered TRES|
a|n1|2025-03-02T00:00:00|2025-03-02T01:00:00|DRAIN|NHC: Xid 79|root(0)
a|n1|2025-03-02T01:00:00|2025-03-02T05:00:00|DOWN*|Not responding|slurm(1)
a|n2|2025-03-03T00:00:00|2025-03-03T01:00:00|DRAIN|kernel upgrade|root(0)
a|n3|2025-03-03T00:00:00|2025-03-04T01:00:00|IDLE~|Powered down|slurm(1)
a|n2|2025-03-04T00:00:00|Unknown|DOWN*|Not responding|slurm(1)
"""


@pytest.fixture
def trace_of(tmp_path):
    def parse(text, **options):
        (tmp_path / "trace").write_text(text)
        return read(tmp_path / "trace", TraceOptions(**options))

    return parse


def aligned(text):
    header, *rows = (line.split("|") for line in text.splitlines())
    return "".join(
        "".join(f"{cell:>24} " for cell in row) + "\n" for row in (header, ["-" * 24] * len(header), *rows)
    )


def times(trace):
    return [(failure.time_h, failure.repair_h) for failure in trace.failures]


def warnings(trace):
    return " ".join(note for note in trace.assumptions if note.startswith("Warning"))


@pytest.mark.parametrize("layout", [str, aligned])
def test_sacct_gives_the_ends_of_failed_jobs(trace_of, layout):
    trace = trace_of(layout(JOBS))
    assert times(trace) == [(0, None), (24, None)]
    assert trace.gpus == 40 * 8
    assert "--where State=NODE_FAIL" in warnings(trace)


def test_where_replaces_the_choice_of_states(trace_of):
    trace = trace_of(JOBS, where={"State": ["node_fail", "completed"]})
    assert [failure.cause for failure in trace.failures] == ["NODE_FAIL", "COMPLETED"]


@pytest.mark.parametrize("layout", [str, aligned])
def test_sacctmgr_gives_unplanned_outages(trace_of, layout):
    assert times(trace_of(layout(OUTAGES))) == [(0, 5), (48, None)]


@pytest.mark.parametrize("order", [list, reversed])
@pytest.mark.parametrize(
    "dates",
    [
        ("31.03.2025 23:00", "01.04.2025 01:00", "01.04.2025 04:00"),
        ("3/13/2025 9:00", "3/13/2025 10:00", "3/13/2025 10:00", "3/13/2025 14:00"),
    ],
)
def test_outages_are_joined_in_the_order_of_time(trace_of, dates, order):
    rows = [f"a|n1|{start}|{end}|DOWN*|Not responding|slurm(1)" for start, end in itertools.pairwise(dates)]
    assert times(trace_of("\n".join([OUTAGES.splitlines()[0], *order(rows)]))) == [(0, 5)]


@pytest.mark.parametrize(
    ("column", "start", "end"), [("event", "DOWN", "UP"), ("phase", "outage_start", "outage_end")]
)
def test_ends_give_repair_times(trace_of, column, start, end):
    trace = trace_of(
        f"time_h,node,{column}\n9,a,{end}\n1,c,{end}\n2,a,{start}\n3,b,{start}\n4,b,{end}\n8,b,{start}\n"
    )
    assert times(trace) == [(2, 7), (3, 1), (8, None)] and not warnings(trace)


def test_overlapping_faults_of_a_node_are_paired_by_their_nested_cause(trace_of):
    events = [(1, "start", "GPU"), (2, "start", "NIC"), (3, "end", "NIC"), (5, "end", "GPU")]
    rows = [
        {
            "node_id": "a",
            "event_time": day,
            "event_type": f"fault_{event}",
            "fault_type": {"Class": part, "Level": "x"},
        }
        for day, event, part in events
    ]
    assert times(trace_of(json.dumps(rows))) == [(24, 96), (48, 24)]
    assert trace_of(json.dumps(rows), columns={"cause": "fault_type.Level"}).failures[0].cause == "x"


@pytest.mark.parametrize("other", ["COMPLETED", "recovered", "Succeeded"])
def test_a_column_that_tells_rows_apart_gets_a_warning(trace_of, other):
    text = f"time_h,result\n1,crash\n2,{other}\n"
    assert len(trace_of(text).failures) == 2 and "--where result=crash" in warnings(trace_of(text))
    assert not warnings(trace_of(text, where={"result": ["crash"]}))


def test_shortened_host_list_gets_a_warning(trace_of):
    assert "--parsable2" in warnings(trace_of("time_h,nodelist\n1,gpu[01-0+\n"))


def test_host_lists_have_a_limit(trace_of):
    with pytest.raises(UsageError, match="exceed the limit"):
        trace_of("time_h,node\n1,n[0-99999999999]\n")


def test_row_of_units_may_follow_a_date_column(trace_of):
    assert times(trace_of("Date,Downtime\n,min\n2025-01-03,90\n")) == [(0, 1.5)]


LOST_NODES = {"State": ["NODE_FAIL"]}
EVENTS = "NodeName|TimeStart|TimeEnd|State|Reason"


def at(hours, seconds=0):
    return (datetime(2026, 3, 1) + timedelta(hours=hours, seconds=seconds)).isoformat()


def table(*lines):
    return "\n".join(lines) + "\n"


@pytest.mark.parametrize("job", ["JobID", "JobIDRaw"])
def test_size_and_period_come_from_all_jobs_of_the_chosen_partition(trace_of, job):
    text = table(
        f"{job}|State|End|NodeList|Partition",
        f"1|COMPLETED|{at(0)}|gpu[1-8]|gpu",
        f"2|NODE_FAIL|{at(40)}|gpu1|gpu",
        f"2.0|NODE_FAIL|{at(41)}|gpu1|gpu",
        f"3|TIMEOUT|{at(100)}|gpu9|gpu",
        f"4|NODE_FAIL|{at(50)}|cpu[1-99]|cpu",
    )
    trace = trace_of(text, where=LOST_NODES | {"Partition": ["gpu"]})
    assert trace.summary() == "1 failure on 72 GPUs in 100 h" and not warnings(trace)


def test_jobs_of_a_lost_node_are_one_failure(trace_of):
    jobs = [f"{job}|NODE_FAIL|{at(hours, job)}|gpu[1,{job}]" for hours in (0, 9) for job in range(2, 10)]
    trace = trace_of(table("JobID|State|End|NodeList", *jobs))
    assert times(trace) == [(0, None), (9, None)] and not trace.simultaneous
    assert "--trace-gpus" in warnings(trace) and "--trace-duration" in warnings(trace)


@pytest.mark.parametrize(
    ("events", "counts", "warns"),
    [
        (["DRAIN|maintenance", "DOWN|Node unexpectedly rebooted"], False, False),
        (["DRAIN|ticket 7", "DRAIN|BIOS update", "DOWN*|Not responding"], False, False),
        (["DRAIN|Reboot ASAP"], False, False),
        (["DOWN*|Reboot ASAP : Not responding"], False, False),
        (["MAINT|NHC: mount missing"], False, False),
        (["DOWN|Node unexpectedly rebooted", "DRAIN|maintenance"], True, False),
        (["DRAIN|dmesg | grep Xid"], True, False),
        (["DRAIN|Xid 79, RMA scheduled"], True, True),
        (["REBOOT|ECC errors"], True, True),
        (["DRAIN|ticket 7"], True, True),
    ],
)
def test_outage_is_classified_by_its_first_known_reason(trace_of, events, counts, warns):
    rows = [f"n2|{at(hours)}|{at(hours + 1)}|{event}" for hours, event in enumerate(events, 10)]
    trace = trace_of(table(EVENTS, f"n1|{at(0)}|{at(1)}|DOWN*|Not responding", *rows), gpus=64)
    assert times(trace)[1:] == [(10, len(events))] * counts
    assert bool(warnings(trace)) == warns


def test_where_does_not_hide_the_maintenance_around_an_event(trace_of):
    rows = [f"n{node}|{at(node)}|{at(9)}|DOWN|Not responding" for node in (1, 2)]
    text = table(EVENTS, f"n1|{at(0)}|{at(1)}|DRAIN|maintenance", *rows)
    assert times(trace_of(text, where={"State": ["DOWN"]})) == [(0, 7)]


def test_nodes_that_fail_together_count_once_but_are_all_replayed(trace_of, tmp_path, capsys):
    trace = trace_of(
        table(EVENTS, *(f"n{node}|{at(0, node)}|{at(1)}|DOWN*|Not responding" for node in range(3)))
    )
    assert len(trace.failures) == 1
    assert run(["simulate", str(tmp_path / "trace"), "--gpus", "32", "--json"]) == 0
    assert len(json.loads(capsys.readouterr().out)["failures"]) == 3


def test_outage_from_long_before_the_others_gets_a_warning(trace_of):
    text = table(EVENTS, f"n1|{at(-9000)}|Unknown|DOWN|dead", f"n2|{at(0)}|{at(1)}|DOWN|dead")
    assert "unclear when the records begin" in warnings(trace_of(text))


def test_shortened_node_name_gets_a_warning(trace_of):
    trace = trace_of(
        aligned(table(EVENTS, *(f"compute-+|{at(hours)}|{at(9)}|DOWN|dead" for hours in range(3))))
    )
    assert len(trace.failures) == 3 and "shortened values of 'NodeName'" in warnings(trace)


@pytest.mark.parametrize("line_end", ["", "|"])
@pytest.mark.parametrize(
    ("name", "constraints", "command"),
    [("a|b", "", ""), ("a", "a100|h100", ""), ('"a||b', "x|y|z", 'sbatch --wrap "a | b"')],
)
def test_free_text_may_hold_bars_and_quotes(trace_of, name, constraints, command, line_end):
    text = table(
        f"JobID|JobName|State|Constraints|End|NodeList|SubmitLine{line_end}",
        f"1|{name}|NODE_FAIL|{constraints}|{at(0)}|gpu[1-2]|{command}{line_end}",
        f"2|{name}|COMPLETED|{constraints}|{at(5)}|gpu3|{command}{line_end}",
    )
    trace = trace_of(text)
    assert trace.summary() == "1 failure on 24 GPUs in 5 h" and not warnings(trace)


def test_bar_that_fits_two_columns_gets_a_warning(trace_of):
    text = table("JobID|State|End|JobName|NodeList|Constraints", f"1|NODE_FAIL|{at(0)}|a|gpu1|a100|h100")
    assert "unclear which value" in warnings(trace_of(text))


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("JobID|State|Elapsed\n1|FAILED|00:10:00\n", "no column 'End'"),
        (f"JobID|State|End\n1|FAILED|{at(0)}|x\n", "4 values"),
        (JOBS, "limit of 5 lines"),
    ],
)
def test_refusal_of_slurms_output_gives_the_command(trace_of, monkeypatch, text, problem):
    monkeypatch.setattr(tables, "MAX_LINES", 5)
    with pytest.raises(UsageError, match=f"{problem}.* sacct --allusers --allocations"):
        trace_of(text)
