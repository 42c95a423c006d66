"""End-to-end tests of the output of `keepstep cost` and `keepstep simulate`."""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from html import unescape
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import numpy
import pytest
from matplotlib import pyplot

from keepstep.cli.main import run
from keepstep.core.accounting import classify
from keepstep.ledger.store import Ledger
from keepstep.sim.traces.trace import SAMPLE_FILE, load, sample
from keepstep.tools.cost.analysis import count, goodput, money
from keepstep.tools.cost.formulas import erlang_b
from keepstep.tools.cost.inputs import Inputs
from keepstep.tools.cost.strategies import migration
from keepstep.tools.cost.tables import FORMULAS

KEYS = ["checkpoint", "young", "daly", "memory", "drop", "migration"]
COST = ["cost", "--gpus", "2048", "--failures", "500"]


def run_json(capsys: pytest.CaptureFixture[str], *arguments: str) -> Any:
    assert run(arguments) == 0, capsys.readouterr().err
    return json.loads(capsys.readouterr().out)


def run_rejected(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    assert run(arguments) == 2
    output = capsys.readouterr().err
    assert output.count("\n") == 1
    return output


def test_output_includes_tables_and_arguments_against_migration(capsys: pytest.CaptureFixture[str]) -> None:
    assert run([*COST, "--checkpoint-interval", "3h", "--restart", "15min", "--job-length", "30d"]) == 0
    output = " ".join(capsys.readouterr().out.split())
    for part in (
        "$6.53M",
        "2,048 GPUs in nodes of 8, at $3 an hour",
        "checkpoints, Daly's",
        "cost takes",
        "34.1 d",
        "node of 8 GPUs 1",
        "single GPU 1",
        "mean time to failure $12.18M",
        "Arguments against live migration",
        "A well-tuned checkpoint interval alone (40.9 min) reaches 93.6%",
        "Spares are idle: 1 costs $210k a year as whole nodes, or $26k as single ranks",
        "30-50%",
    ):
        assert part in output


@pytest.mark.slow
def test_html_page_is_self_contained_and_matches_json(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    page, picture, figures = tmp_path / "new" / "cost.html", tmp_path / "cost.png", tmp_path / "cost.json"
    assert run([*COST, "--html", str(page), "--png", str(picture), "--json", str(figures)]) == 0
    assert picture.read_bytes().startswith(b"\x89PNG")
    assert [one["key"] for one in json.loads(figures.read_text())["strategies"]] == KEYS
    shades = pyplot.imread(picture)[:, :, :3].reshape(-1, 3)
    assert len(numpy.unique(shades, axis=0)) > 50, "the chart is blank"
    sources: list[str] = []

    class Sources(HTMLParser):
        def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
            sources.extend(value or "" for name, value in attrs if name in ("src", "href"))

    Sources().feed(page.read_text())
    assert len(sources) == 1 and sources[0].startswith("data:image/png;base64,")

    shown, found = unescape(page.read_text()), json.loads(figures.read_text())
    assert "<th>GPU-h wasted</th><th>GPU-h idle</th><th>cost</th>" in shown
    price = found["inputs"]["gpu_hour"]
    for row in found["strategies"]:
        wasted, idle, cost = row["wasted_gpu_hours"], row["idle_spare_gpu_hours"], row["money"]
        assert cost == pytest.approx((wasted + idle) * price)
        assert wasted == pytest.approx((1 - row["goodput"]) * 2048 * 8760)
        assert idle == (found["inputs"]["spares"] * 8 * 8760 if row["key"] == "migration" else 0)
        cells = f"<td>{count(wasted)}</td><td>{count(idle)}</td><td>{money(cost)}</td></tr>"
        assert cells in shown.partition(f"<td>{row['name']}</td>")[2].partition("<tr>")[0]
    assert found["inputs"]["spares"] > 0
    against = shown.partition("<h2>Arguments against live migration</h2>")[2].partition("<h2>")[0]
    assert found["against"] and all(f"<li>{sentence}</li>" in against for sentence in found["against"])
    assert all(f"{formula} ({source})." in shown for _, formula, source in FORMULAS)


def test_every_option_reaches_the_calculation(capsys: pytest.CaptureFixture[str]) -> None:
    cases: dict[str, tuple[str, str, float]] = {
        "--gpu-hour": ("2.5", "gpu_hour", 2.5),
        "--node-gpus": ("4", "node_gpus", 4),
        "--checkpoint-interval": ("2h", "interval_h", 2),
        "--checkpoint-write": ("6min", "write_h", 0.1),
        "--detection": ("3min", "detect_h", 0.05),
        "--restart": ("30min", "restart_h", 0.5),
        "--spares": ("7", "spares", 7),
        "--replace-unit": ("rank", "spare_gpus", 1),
        "--lead-time": ("2d", "lead_time_h", 48),
        "--resolved": ("80%", "resolved", 0.8),
        "--crashes": ("30%", "crashes", 0.3),
        "--host-losses": ("40%", "host_losses", 0.4),
        "--redundancy": ("local", "local_mirrors", True),
        "--recovery": ("36s", "recovery_h", 0.01),
        "--step-overhead": ("2%", "overhead", 0.02),
        "--memory-interval": ("12min", "memory_interval_h", 0.2),
        "--memory-write": ("18s", "memory_write_h", 0.005),
        "--replica-gpus": ("256", "group_gpus", 256),
        "--replica-stall": ("72s", "drop_h", 0.02),
        "--replica-overhead": ("129%", "drop_overhead", 1.29),
        "--job-length": ("100h", "job_h", 100),
        "--mfu": ("35%", "mfu", 0.35),
    }
    options = [part for name, (value, *_) in cases.items() for part in (name, value)]
    found = run_json(capsys, *COST, *options, "--job-failures-per-day", "2", "--json", "-")
    assert {field: found["inputs"][field] for _, field, _ in cases.values()} == {
        field: pytest.approx(value) for _, field, value in cases.values()
    }
    assert found["inputs"]["mttf_h"] == pytest.approx(24 / (512 * 6.5e-3 + 2))
    rough = run_json(
        capsys, *COST, "--together", "50%", "--offenders", "50%", "--lead-spread", "1", "--json", "-"
    )
    plain = run_json(capsys, *COST, "--json", "-")
    assert rough["strategies"][-1]["goodput_simulated"] < plain["strategies"][-1]["goodput_simulated"]
    other = run_json(capsys, *COST, "--seed", "2", "--json", "-")
    assert other["strategies"][0]["goodput_simulated"] != plain["strategies"][0]["goodput_simulated"]


def test_used_spare_is_replaced_as_soon_as_a_restart_gets_its_machine(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run_json(capsys, *COST, "--restart", "2h", "--json", "-")["inputs"]["lead_time_h"] == 2


def test_costs_are_equal_at_the_break_even_overhead(capsys: pytest.CaptureFixture[str]) -> None:
    overhead = run_json(capsys, *COST, "--json", "-")["break_even_overhead"]["daly"]
    found = run_json(capsys, *COST, "--step-overhead", f"{overhead:.8%}", "--json", "-")
    costs = {row["key"]: row["money"] for row in found["strategies"]}
    assert costs["migration"] == pytest.approx(costs["daly"])


def test_output_says_if_no_overhead_breaks_even(capsys: pytest.CaptureFixture[str]) -> None:
    small = ["cost", "--gpus", "64", "--spares", "1", "--failures", "100"]
    assert run_json(capsys, *small, "--json", "-")["break_even_overhead"] == dict.fromkeys(KEYS[:4])
    assert run(small) == 0
    assert "checkpoints, Daly's never: costs more even at 0%" in " ".join(capsys.readouterr().out.split())


def test_simulation_only_options_add_a_note(capsys: pytest.CaptureFixture[str]) -> None:
    def output(*options: str) -> str:
        assert run([*COST, *options]) == 0
        return " ".join(capsys.readouterr().out.split())

    alone, uneven = "affect only the simulated column", "penalize only live migration here"
    plain, again, together = output(), output("--offenders", "10%"), output("--together", "10%")
    assert alone not in plain and uneven not in plain
    assert alone in again and uneven not in again
    assert alone in together and uneven in together


def test_displayed_formulas_match_the_computation() -> None:
    """Evaluate the displayed formulas for a job that loses a fifth of its time."""
    whole_time, share, pause, load = (formula for _, formula, source in FORMULAS if source == "ours")
    inputs = Inputs(gpus=2048, gpu_hour=3, mttf_h=2.0, resolved=0.8, recovery_h=0.1, overhead=0.03)
    inputs = replace(inputs, spares=4, local_mirrors=True, host_losses=0.1)
    strategy = migration(inputs)
    known = {
        "e": math.e,
        "M": inputs.mttf_h,
        "R": strategy.restart_h,
        "r": strategy.recovery_h,
        "o": strategy.overhead,
        "q": strategy.resolved,
        "c": inputs.crashes,
        "h": inputs.host_losses,
        "L": inputs.lead_time_h,
        "τ": strategy.interval_h,
        "δ": strategy.write_h,
    }

    def worked_out(formula: str, **more: float) -> float:
        python = formula.replace("−", "-").replace("·", "*").replace("^", "**")
        return float(eval(python, {"__builtins__": {"max": max}}, known | more))

    p = worked_out(share)
    blocked = erlang_b(strategy.spares, worked_out(load, p=p))
    assert 0.25 < blocked < 0.75, "the test is vacuous if nearly all or no failures find a spare"
    wall_h = worked_out(whole_time, p=p, P=worked_out(pause, p=p, B=blocked))
    assert strategy.interval_h / wall_h == pytest.approx(goodput(strategy, inputs))


@pytest.mark.slow
def test_ascii_terminal_replaces_formula_symbols() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "keepstep", *COST],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={**os.environ, "PYTHONIOENCODING": "ascii"},
    )
    assert done.returncode == 0 and "Young's interval: ?(2?M) (Young, CACM 1974)" in done.stdout


def test_equivalent_failure_rate_options_agree(capsys: pytest.CaptureFixture[str]) -> None:
    once = [
        ("--failures-per-1000-node-days", "6.5"),
        ("--failures-per-gpu-hour", str(6.5e-3 / 24 / 8)),
        ("--mttf", f"{24 * 3600 / (256 * 6.5e-3)}s"),
    ]
    found = [run_json(capsys, *COST, *way, "--json", "-")["inputs"]["mttf_h"] for way in once]
    assert found == [pytest.approx(14.423, rel=1e-4)] * 3
    twice = [
        ("--failures-per-1000-node-days", "13"),
        ("--failures-per-gpu-hour", str(13e-3 / 24 / 8)),
        ("--mttf", f"{24 * 3600 / (256 * 13e-3)}s"),
    ]
    found = [run_json(capsys, *COST, *way, "--json", "-")["inputs"]["mttf_h"] for way in twice]
    assert found == [pytest.approx(7.2115, rel=1e-4)] * 3


@pytest.mark.slow
def test_failure_rate_from_trace_and_ledger(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    of_sample = run_json(capsys, "cost", "--gpus", "16384", "--trace", "llama3", "--json", "-")
    assert of_sample["inputs"]["mttf_h"] == pytest.approx(54 * 24 / 419, rel=0.01)
    hours = iter((0, 10, 20, 30, 40, 100))
    with Ledger(tmp_path / "ledger.sqlite", clock_ns=lambda: next(hours) * 3600 * 10**9) as ledger:
        ledger.append("job", {"job": "j", "world_size": 8})
        ledger.append("incident", {"number": 1, "cause": "death"})
        ledger.append("incident", {"number": 2, "cause": "migration"})
        ledger.append("incident", {"number": 3, "cause": "migration"})
        ledger.append("incident_phase", {"number": 3, "cause": "death"})
        ledger.append("end", {"exit_code": 0})
    found = run_json(
        capsys, "cost", "--gpus", "16", "--ledger", str(tmp_path / "ledger.sqlite"), "--json", "-"
    )
    assert found["inputs"]["mttf_h"] == pytest.approx(25)


def test_failure_rate_counts_migrations_after_health_warnings(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """As in the guarantee report, a migration after a warning counts and a requested one does not."""
    hours = iter((0, 9, 10, 20, 30, 100))
    with Ledger(tmp_path / "ledger.sqlite", clock_ns=lambda: next(hours) * 3600 * 10**9) as ledger:
        ledger.append("job", {"job": "j", "world_size": 8})
        signal = {"source": "nvml", "kind": "temperature", "severity": "warn"}
        ledger.append("note", {"about": "policy", "reason": "hot", "signal": signal})
        for number, by in enumerate(("the policy", "operator", "its agent"), 1):
            moved = {"number": number, "cause": "migration", "resolution": "moved", "total_s": 0.1}
            ledger.append("incident_closed", moved | {"evidence": {"moves": [{"by": by, "reason": "hot"}]}})
        ledger.append("end", {"exit_code": 0})
    # A run directory is accepted in place of the ledger.
    found = run_json(capsys, "cost", "--gpus", "16", "--ledger", str(tmp_path), "--json", "-")
    assert found["inputs"]["mttf_h"] == pytest.approx(100 * 8 / 16)
    report = run_json(capsys, "guarantee", "report", str(tmp_path), "--json")
    assert report["total"]["failures"] == 1


@pytest.mark.parametrize(
    ("arguments", "part"),
    [
        (("--restart", "soon"), "--restart must be a duration"),
        (("--resolved", "130%"), "--resolved must be a percentage from 0% to 100%"),
        (("--mttf", "8h", "--trace", "llama3"), "--mttf and --trace are mutually exclusive"),
        (("--replace-unit", "rack"), "--replace-unit must be node or rank"),
        (("--redundancy", "off"), "--redundancy must be mirror or local, not 'off'"),
        (("--redundancy", "local", "--crashes", "90%"), "add up to at most 100%, not 108.0%"),
        (("--checkpoint-interval", "0"), "interval_h must be above 0"),
        (("--trace", "/nowhere.csv"), "cannot read /nowhere.csv"),
    ],
)
def test_bad_input_gives_one_line_error(
    arguments: tuple[str, ...], part: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert part in run_rejected(capsys, *COST, *arguments)


# ---- traces ---------------------------------------------------------------------------------------


def test_sample_trace_matches_published_causes() -> None:
    assert SAMPLE_FILE.read_text() == sample()
    # arXiv 2407.21783, table 5. Its seven causes of two or three interruptions are "others".
    assert Counter(failure.cause for failure in load(Path("llama3"))) == {
        "GPU": 148,
        "HBM": 72,
        "software": 54,
        "network": 35,
        "maintenance": 32,
        "SRAM": 19,
        "GSP": 17,
        "NIC": 7,
        "watchdog": 7,
        "silent corruption": 6,
        "thermal": 6,
        "others": 16,
    }


def test_jsonl_and_csv_traces_are_equivalent(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("time_h,cause,rank,repair_h\n5,NIC,,2\n1,GPU,3,\n")
    (tmp_path / "a.jsonl").write_text(
        '{"time_h": 5, "cause": "NIC", "repair_h": 2}\n\n{"time_h": 1, "cause": "GPU", "rank": 3}\n'
    )
    assert load(tmp_path / "a.csv") == load(tmp_path / "a.jsonl")
    assert [failure.kind for failure in load(tmp_path / "a.csv")] == ["device", "node"]


@pytest.mark.parametrize(
    ("text", "part"),
    [
        ("time_h,kind\n1,device\nsoon,device\n", ":3: time_h must be a non-negative number, not 'soon'"),
        ("time_h,kind\n1,meteor\n", ":2: kind is 'meteor'; expected one of: process"),
        ("what,kind\n1,device\n", ":1: no time column"),
        ("time_h,kind,rank\n1,device,-3\n", ":2: rank must be a non-negative integer"),
        ('{"time_h": 1, "kind": "node"}\n{"time_h"\n', ":2: not valid JSON"),
        ("time_h,kind\n", "has no failures"),
    ],
)
def test_invalid_trace_is_rejected_with_line_number(
    text: str, part: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "trace").write_text(text)
    assert part in run_rejected(capsys, "simulate", str(tmp_path / "trace"), "--gpus", "8")


@pytest.mark.slow
def test_sample_failures_are_resolved_while_spares_last(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    trace = tmp_path / "a_week.csv"
    trace.write_text("".join(sample().splitlines(keepends=True)[:61]))
    rich, poor = (
        run_json(capsys, "simulate", str(trace), "--gpus", "32", "--spares", count, "--json")
        for count in ("40", "2")
    )
    assert len(rich["failures"]) == len(poor["failures"]) == 60
    assert rich["rate_of_all"] == 1
    assert 0.2 < poor["rate_of_all"] < 0.8
    assert {"rebuilt", "same_map"} == {failure["how"] for failure in rich["failures"]}


def test_unresolvable_failures_are_not_counted_as_resolved(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    trace = tmp_path / "trace.csv"
    trace.write_text("time_h,kind,rank\n1,process,0\n2,bug,3\n9,process,5\n")
    found = run_json(capsys, "simulate", str(trace), "--gpus", "16", "--json")
    assert [failure["how"] for failure in found["failures"]] == ["rebuilt", "unresolved", "rebuilt"]
    assert found["rate_of_all"] == pytest.approx(2 / 3) and found["rate_of_supported"] == 1
    counted = found["guarantee"]
    assert (counted["failures"], counted["resolved"], counted["supported_failures"]) == (3, 2, 2)
    single = run_json(capsys, "simulate", str(trace), "--gpus", "16", "--replicas", "1", "--json")
    assert [failure["how"] for failure in single["failures"]] == ["rollback", "unresolved", "rollback"]
    assert run(["simulate", str(trace), "--gpus", "16"]) == 0
    assert "2 of 3 failures" in " ".join(capsys.readouterr().out.split())


def test_simulated_guarantee_rate_counts_ledger_incidents(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Two failures in one recovery are one incident, and a failure while the job is down is not recorded."""
    trace = tmp_path / "trace.csv"
    trace.write_text(
        "time_h,kind,rank\n1,process,0\n1.0001,process,5\n9,bug,3\n9.01,process,5\n12,process,7\n"
    )
    found = run_json(capsys, "simulate", str(trace), "--gpus", "16", "--json")
    assert [failure["how"] for failure in found["failures"]] == [
        *("rebuilt", "rebuilt", "unresolved", "down", "rebuilt")
    ]
    assert found["rate_of_supported"] == pytest.approx(3 / 4)
    assert found["guarantee"]["failures"] == 3 and found["guarantee"]["rate_of_supported"] == 1
    assert run(["simulate", str(trace), "--gpus", "16"]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert "would count 2 of 3 incidents as resolved, and 2 of 2 supported ones: 100%" in shown


def test_simulate_uses_the_guarantee_classification(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    trace = tmp_path / "trace.csv"
    trace.write_text("time_h,kind,rank\n1,process,0\n")
    monkeypatch.setattr(classify, "LOSSLESS_OUTCOMES", ())
    assert run_json(capsys, "simulate", str(trace), "--gpus", "16", "--json")["rate_of_all"] == 0
