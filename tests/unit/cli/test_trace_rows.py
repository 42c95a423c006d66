"""Repairs, planned work and completed jobs in a trace are not failures."""

import itertools
import json

import pytest

from keepstep.errors import UsageError
from keepstep.sim.trace import read
from keepstep.sim.trace_options import TraceOptions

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
