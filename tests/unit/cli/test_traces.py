"""Tests of how `keepstep cost` and `keepstep simulate` read failure traces and typed values."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from html import unescape
from pathlib import Path
from typing import Any

import pytest

from keepstep.cli.main import run
from keepstep.client.views import progress_bar
from keepstep.inputs import tables
from keepstep.sim.traces.trace import Trace, TraceFailure, read
from keepstep.sim.traces.trace_options import TraceOptions

Capture = pytest.CaptureFixture[str]
COST = ("cost", "--gpus", "2048", "--failures", "100")
CLEAN = "time_h,kind,cause,rank,repair_h\n1.5,device,fan,3,0.25\n20,link,,,\n"
EXPECTED = [
    TraceFailure(time_h=1.5, kind="device", cause="fan", rank=3, repair_h=0.25),
    TraceFailure(time_h=20, kind="link", cause="link"),
]
FIRST = '{"time_h":1.5,"kind":"device","cause":"fan","rank":3.0,"repair_h":0.25}'
SECOND = '{"time_h":20.0,"kind":"link","cause":null,"rank":NaN,"repair_h":null}'
SAVED = {
    "capitals": CLEAN.replace("time_h,kind", "TIME_H,Kind").replace("device", "Device"),
    "spaces": CLEAN.replace(",", " , "),
    "padded quotes": CLEAN.replace("fan", ' "fan" '),
    "tabs": CLEAN.replace(",", "\t"),
    "decimal commas": CLEAN.replace(",", ";").replace(".", ","),
    "quoted decimal commas": CLEAN.replace("1.5", '"1,5"').replace("0.25", '"0,25"'),
    "separator line": "sep=:\n" + CLEAN.replace(",", ":"),
    "title rows": "Failures, by time,,,\nDate,2025-03-01,,,\n,,,,\n" + CLEAN,
    "empty rows": CLEAN.replace("\n", "\n,,,,\n  \n\n"),
    "trailing commas": CLEAN.replace("\n", ",,\n"),
    "comments": "# exported\n" + CLEAN + "# the end, at last\n",
    "repeated header": CLEAN.replace("20,", "time_h,kind,cause,rank,repair_h\n20,"),
    "unsorted": "time_h,kind,cause,rank,repair_h\n20,link\n1.5,device,fan,3,0.25\n",
    "pandas": ",time_h,kind,cause,rank,repair_h\n0,1.5,device,fan,3.0,0.25\n1,20.0,link,NaN,NaN,<NA>\n2,,,,,\n",
    "other units": "Time (min),kind,Root Cause,Global Rank,downtime_s\n90,device,fan,3,900\n1200,link,,,\n",
    "durations": CLEAN.replace("1.5", "0 days 01:30:00").replace("0.25", "15min"),
    "units row": "time,kind,cause,rank,repair\n[min],,,,s\n90,device,fan,3,900\n1200,link,,,\n",
    "three decimals": CLEAN.replace("1.5,", "1.500,").replace(",3,", ",3.000,"),
    "markdown fence": f"```csv\n{CLEAN}```\n",
    "json with comments": f"// exported\n{FIRST}\n# later\n{SECOND}\n",
    "markdown table": "|" + CLEAN.replace("\n", "\n---,--:\n", 1).replace(",", "|").replace("\n", "|\n|"),
    "json lines": f"{FIRST}\n\n{SECOND}\n",
    "json records": f"[{FIRST},{SECOND}]",
    "indented json": json.dumps({"failures": json.loads(f"[{FIRST},{SECOND}]")}, indent=2),
    "json index": f'{{"0":{FIRST},"1":{SECOND}}}',
    "json columns": '{"time_h":{"0":1.5,"1":20},"kind":{"0":"device","1":"link"},"cause":{"0":"fan"},'
    '"rank":{"0":3},"repair_h":{"0":0.25,"1":null}}',
    "json split": '{"columns":["time_h","kind","cause","rank","repair_h"],"index":[0,1],'
    '"data":[[1.5,"device","fan",3,0.25],[20,"link",null,null,null]]}',
}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def trace_of(text: str, encoding: str = "utf-8", **options: Any) -> Trace:
    Path("trace").write_bytes(text.encode(encoding))
    return read(Path("trace"), TraceOptions(**options))


def output_of(capsys: Capture, *arguments: str) -> str:
    assert run(arguments) == 0, capsys.readouterr().err
    return " ".join(capsys.readouterr().out.split())


def cost_of(capsys: Capture, text: str, *options: str) -> Any:
    Path("trace").write_text(text)
    return json.loads(output_of(capsys, *COST, "--trace", "trace", *options, "--json", "-"))


def refusal_of(capsys: Capture, *arguments: str) -> str:
    assert run(arguments) == 2
    error = capsys.readouterr().err
    assert error.count("\n") == 1 and len(error) < 400
    return error


def refusal_by_both(capsys: Capture, *options: str) -> str:
    error = refusal_of(capsys, "simulate", "trace", "--gpus", "8", *options)
    assert refusal_of(capsys, *COST, "--trace", "trace", *options) == error
    return error


@pytest.mark.parametrize("form", SAVED)
def test_saved_forms_equal_the_clean_trace(form: str) -> None:
    assert trace_of(SAVED[form]).failures == EXPECTED


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_windows_files_equal_the_clean_trace(encoding: str) -> None:
    assert trace_of(CLEAN.replace("\n", "\r\n"), encoding).failures == EXPECTED


@pytest.mark.parametrize(
    ("text", "part"),
    [
        ("time_h,kind\n1,device\n2,device\n3,device,x\n", "trace:4: 3 values, but the header has 2 columns"),
        (
            'Title\n\ntime_h,cause\n1,"two\nlines"\n\nsoon,x\n',
            "trace:7: time_h must be a non-negative number",
        ),
        ('time_h,cause\n1,fan\n2,"open\n3,fan\n', 'trace:3: a quote (") is not closed'),
        ("kind,cause\ndevice,a,b\n", "trace:1: no time column"),
        ("1,device\n2,link\n", "add a header"),
        ("time_h,kind,Time_H\n1,device,2\n", "trace:1: the column 'time_h' occurs twice"),
        ("time_h,kind\n1,device\n,device\n", "trace:3: time_h is missing"),
        ("time_h,rank\n1,3.5\n", "trace:2: rank must be a non-negative integer"),
        ('{"time_h": 1}\n{"time_h": 2, "rank": true}\n', "trace:2: rank must be"),
        ('[{"time_h": 1}, {"time_h": -2}]', "trace: record 2: time_h must be a non-negative number"),
        (
            "date\n01/02/2025\n03/02/2025\n",
            "trace:2: the date '01/02/2025' is ambiguous: pass --date-order dmy",
        ),
        ("date\n13/02/2025\n02/13/2025\n", "trace:3: '02/13/2025' has day and month in another order"),
        ("date\n2025-02-28\n2025-02-30\n", "trace:3: date must be a date"),
        ("time\n10:30\n", "trace:2: time must be a number, or a date"),
        ("time\n5\n1760000000\n", "trace:3: '1760000000' looks like a Unix time"),
        ("time_h\tkind\n1,250\tnode\n", "trace:2: the number '1,250' is ambiguous: pass --decimal-mark"),
        ("time_h,downtime\n1,5400000\n", "trace:2: downtime is '5400000', too long for hours"),
        ("\n \n", "trace is empty"),
        ("[]", "has no failures"),
        pytest.param('{"time_h": 1' + "0" * 400 + "}", "limit of 100 digits", id="long JSON number"),
        pytest.param("time_h\n1" + "0" * 400, "trace:2: time_h must be", id="long CSV number"),
        ("time_h\n1e300\n", "more than the limit"),
        pytest.param("[" * 5000 + "]" * 5000, "nesting", id="nesting"),
        pytest.param(
            "time_h\n" + "1" * (2 << 20), "trace:2: the line is longer than the limit", id="long line"
        ),
        pytest.param("time_h" + ",x" * 1000, "limit of 1,000 columns", id="columns"),
    ],
)
def test_bad_trace_is_refused_with_its_cause(text: str, part: str, capsys: Capture) -> None:
    Path("trace").write_text(text)
    assert part in refusal_by_both(capsys)


def test_oversized_trace_is_refused(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    with open("trace", "wb") as file:
        file.truncate(2 << 30)
    assert "limit of 64 MiB" in refusal_by_both(capsys)
    Path("trace").write_text("time_h\n" + "1\n" * tables.MAX_LINES)
    assert "limit of 1,000,000 lines" in refusal_by_both(capsys)
    monkeypatch.setattr(tables, "MAX_CELLS", 5)
    Path("trace").write_text("time_h,a,b\n1\n2\n")
    assert "limit of 5 cells" in refusal_by_both(capsys)


@pytest.mark.parametrize(
    ("text", "note"),
    [
        ("timestamp\n2025-03-01T12:00:00Z\n2025-03-01T01:00:00+01:00\n", "dated from 2025-03-01 00:00"),
        ("Date,Time\n2025-03-01,0:00\n2025-03-01,12:00 PM\n", "without a zone as UTC"),
        ("start\n3/13/2025 0:00\n3/13/2025 12:00\n", "Read dates as month/day/year"),
        ("Datum;start\nx;01.03.2025 00:00\ny;01.03.2025 12:00\n", "Read dates as day/month/year"),
        ("time\n1760000000\n1760043200\n", "Unix times in seconds"),
        ('[{"time":1760000000000},{"time":1760043200000}]', "Unix times in milliseconds"),
        ("time_h\n1760000000\n1760043200\n", "Warning: read the numbers in 'time_h' as Unix times"),
        ("date\n45717\n45717.5\n", "a spreadsheet's dates"),
        ("day\n0\n0.5\n", "Read time from 'day'"),
        ("time\n0\n12\n", "Assumed that 'time' is in hours"),
        ("time_h,notes,\n0,a\n12,b\n", "Ignored columns: 'notes'."),
    ],
)
def test_times_are_read_and_the_reading_is_stated(text: str, note: str) -> None:
    trace = trace_of(text)
    assert [failure.time_h for failure in trace.failures] == [0, 12]
    assert note in " ".join(trace.assumptions)


def test_long_offsets_are_not_unix_times() -> None:
    assert trace_of("time_ms\n180000000\n360000000\n").duration_h == 100
    assert trace_of("time\n180000000\n360000000\n", time_unit="s").duration_h == 100_000
    assert "looks like a Unix time" in " ".join(trace_of("time_h\n5\n1760000000\n").assumptions)


def test_options_settle_ambiguous_values(capsys: Capture) -> None:
    def duration_h(text: str, *options: str) -> float:
        return float(cost_of(capsys, text, *options)["trace"]["duration_h"])

    dates = "date\n01/02/2025\n03/02/2025\n"
    assert duration_h(dates, "--date-order", "dmy") == 2 * 24
    assert duration_h(dates, "--date-order", "mdy") == 59 * 24
    assert duration_h('time_h\n"1,250"\n', "--decimal-mark", "comma") == 1.25
    assert duration_h('time_h\n"1,250"\n', "--decimal-mark", "point") == 1250
    assert duration_h('time_h\n0.5\n"1,250"\n') == 1250
    assert duration_h("time_h;kind\n0,5;node\n1.250;node\n") == 1250
    assert duration_h("t\n3\n", "--time-unit", "days") == 72


def test_own_columns_and_kinds_are_named_by_options(capsys: Capture) -> None:
    Path("trace").write_text("Wann,Was,Wo,Dauer,Halle\n1,Lüfter,n2,30,a\n2,Kabel,n10,,a\n3,Strom,n1,,b\n")
    options = ["--where", "halle=A", "--kind", "kabel=link", "--kind", "hang", "--repair-unit", "min"]
    for pair in ("time=Wann", "cause=Was", "node=Wo", "repair=Dauer"):
        options += ["--column", pair]
    found = json.loads(output_of(capsys, "simulate", "trace", "--gpus", "16", *options, "--json"))
    assert [(one["kind"], one["rank"], one["repair_h"]) for one in found["failures"]] == [
        ("hang", 0, 0.5),
        ("link", 8, None),
    ]
    assert "Selected 2 of 3 rows (--where)." in found["trace"]["assumptions"]
    assert "Trace: 2 failures on 16 GPUs in 2 h." in output_of(capsys, *COST, "--trace", "trace", *options)
    assert "no column 'When'; found 'Wann'" in refusal_by_both(capsys, "--column", "time=When")
    assert "must be FIELD=NAME" in refusal_by_both(capsys, "--column", "Wann")
    assert "require --trace" in refusal_of(capsys, *COST, "--trace-gpus", "8")


def test_hosts_and_gpu_indexes_become_ranks() -> None:
    trace = trace_of("time_h,hostname,gpu\n1,b,3\n2,a,GPU1\n3,B,\n4,,\n", node_gpus=4)
    assert [failure.rank for failure in trace.failures] == [7, 1, 5, None] and trace.gpus == 8
    assert trace_of("time_h,rank\n1,gpu-a1\n2,gpu-b1\n").gpus == 16


def test_titan_layout_needs_no_options() -> None:
    trace = trace_of(
        "SN,location,insert,remove,duration,out,event\n"
        "01,c0-0c0s0n0,2016-01-01 00:00:00,2016-01-03 00:00:00,172800,TRUE,OTB\n"
        "02,c0-0c0s0n1,2016-01-01 00:00:00,2016-02-01 00:00:00,2678400,FALSE,\n"
        "03,c0-0c0s0n2,2016-01-01 00:00:00,2016-01-02 00:00:00,86400,TRUE,DBE\n"
    )
    assert trace.failures == [
        TraceFailure(time_h=0, kind="device", cause="DBE", rank=2),
        TraceFailure(time_h=24, kind="device", cause="OTB", rank=0),
    ]
    assert trace.summary() == "2 failures on 3 GPUs in 24 h"


def test_lanl_layout_needs_only_a_system() -> None:
    text = (
        "System,nodes,nodenum,nodenumz,Prob Started,Prob Fixed,Down Time,Facilities,Hardware,Network,Same Event\n"
        "7,4,4,3,1/2/2003 8:00,1/2/2003 9:30,90,,Memory,,No\n"
        "9,2,1,0,1/2/2003 9:00,1/2/2003 9:06,6,Power,,,No\n"
        "7,4,1,0,1/3/2003 8:00,1/3/2003 8:30,30,,,Switch,No\n"
    )
    assert "mixes 2 systems. Select one, as in --where System=7." in " ".join(trace_of(text).assumptions)
    assert trace_of(text, where={"System": ["7"]}, node_gpus=1).failures == [
        TraceFailure(time_h=0, kind="node", cause="Hardware", rank=3, repair_h=1.5),
        TraceFailure(time_h=24, kind="node", cause="Network", rank=0, repair_h=0.5),
    ]


@pytest.mark.slow
def test_size_and_duration_are_stated_everywhere_and_can_be_set(capsys: Capture) -> None:
    text = "time_h,kind,rank,<b>[/x]\n50,device,0\n400,device,40\n720,node,9\n"
    found = cost_of(capsys, text)
    assert found["trace"]["summary"] == "3 failures on 41 GPUs in 720 h"
    shown = output_of(capsys, *COST, "--trace", "trace", "--html", "page.html")
    page = Path("page.html").read_text()
    *about_trace, overhead, recovery = found["assumptions"]
    assert len(about_trace) == 5 and "<b>" not in page
    assert overhead.startswith("Default overhead") and recovery.startswith("Default recovery time")
    assert all(sentence in shown and sentence in unescape(page) for sentence in found["assumptions"])
    assert "3 failures on 41 GPUs in 720 h" in output_of(capsys, "simulate", "trace", "--gpus", "8")
    told = cost_of(capsys, text, "--trace-gpus", "2,048", "--trace-duration", "60 days")
    assert told["inputs"]["mttf_h"] == pytest.approx(480)
    assert "Assumed" not in " ".join(told["assumptions"])
    assert "trace:3: rank 40 exceeds --trace-gpus 16" in refusal_by_both(capsys, "--trace-gpus", "16")
    assert "the last failure comes after 720 h" in refusal_by_both(capsys, "--trace-duration", "1d")
    assert cost_of(capsys, "time_h\n10\n20\n")["inputs"]["mttf_h"] == pytest.approx(10)


def test_typed_values_are_accepted_as_people_write_them(capsys: Capture) -> None:
    typed = ("--gpus", "2,048", "--gpu-hour", "$3", "--mttf", "3 hours", "--restart", "00:15:00")
    assert output_of(capsys, *COST, *typed, "--resolved", "90") == output_of(capsys, *COST, "--mttf", "3h")
    Path("trace").write_text(CLEAN)
    simulate = ("simulate", "trace", "--gpus", "8")
    assert output_of(capsys, *simulate, "--repair", "12 hours") == output_of(capsys, *simulate)


@pytest.mark.parametrize("option", ["--gpus", "--spares", "--node-gpus"])
@pytest.mark.parametrize("command", [COST, ("simulate", "llama3", "--gpus", "8")])
def test_absurd_counts_are_refused(command: tuple[str, ...], option: str, capsys: Capture) -> None:
    assert option in refusal_of(capsys, *command, option, "1000000000000")


def test_absurd_durations_are_refused(capsys: Capture) -> None:
    assert "30 days or less" in refusal_of(capsys, "simulate", "llama3", "--gpus", "8", "--start", "1000y")
    assert "days or less" in refusal_of(capsys, *COST, "--restart", "1e300s")


def test_simulate_reports_progress(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    left = []

    @contextmanager
    def counting(description: str, total: int) -> Iterator[Callable[[], None]]:
        left.append(total)
        yield lambda: left.append(left[-1] - 1)

    monkeypatch.setattr(progress_bar, "progress_bar", counting)
    Path("trace").write_text(CLEAN)
    output_of(capsys, "simulate", "trace", "--gpus", "8")
    assert left == [2, 1, 0]


def test_simulate_refuses_more_failures_than_fit_in_memory(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("keepstep.cli.commands.simulate.MAX_FAILURES", 2)
    trace = tmp_path / "trace.csv"
    trace.write_text("time_h,kind,rank\n1,device,0\n2,device,1\n3,device,2\n")
    assert "the limit for a simulation is 2" in refusal_of(capsys, "simulate", str(trace), "--gpus", "8")
