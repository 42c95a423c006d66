"""The reference pages agree with the code."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from docs import generate
from keepstep import exit_codes
from keepstep.agent.diagnostics.host_dump import RECENT_S
from keepstep.config.health import resolve_sources
from keepstep.config.parsers import SOURCES
from keepstep.config.settings import resolve
from keepstep.core.accounting import classify, health_warnings
from keepstep.core.accounting.attribution import REPEAT_S
from keepstep.core.accounting.guarantee import Terms
from keepstep.core.accounting.job_history import SILENT_S
from keepstep.core.policy.rules import ANY, DEFAULT_RULES
from keepstep.core.policy.xids import APPLICATION
from keepstep.core.state.incident import CAUSES, RESOLUTIONS
from keepstep.launcher.health_sources import SOURCE_CLASSES, build_source_runner
from keepstep.ledger.signing import INTERVAL_S
from keepstep.tools.cost.tables import FORMULAS

ROOT = Path(__file__).resolve().parents[3]
CARDINALS = ("no", "one", "two", "three", "four", "five")
ORDINALS = ("", "first", "second", "third", "fourth", "fifth")


def reference(name: str) -> str:
    return (ROOT / "docs" / "reference" / name).read_text(encoding="utf-8")


def readme(package: str) -> str:
    return (ROOT / "keepstep" / package / "README.md").read_text(encoding="utf-8")


def row_of(text: str, start: str) -> str:
    [row] = [line for line in text.splitlines() if line.startswith(start)]
    return row


def source_text(folder: str) -> str:
    return "\n".join(path.read_text(encoding="utf-8") for path in (ROOT / folder).rglob("*.py"))


@pytest.mark.parametrize("name", generate.PAGES)
def test_generated_page_is_current(name: str) -> None:
    assert reference(name) == generate.render(name), "run `make docs`"


def test_guarantee_rules_match_the_constants() -> None:
    text = " ".join((reference("guarantee.md") + readme("tools/guarantee")).split())
    terms, xids = Terms(), ", ".join(map(str, APPLICATION))
    assert SILENT_S == REPEAT_S == 24 * 3600 and INTERVAL_S == 3600, "the pages say a day and an hour"
    for rule in (
        f"`--target` (default {terms.target:.0%})",
        f"`--credit` for a miss (default {terms.credit:.0%})",
        f"in the last {classify.TEARDOWN_S:g} s of a job that was told to stop",
        "no end and no entry for a day, since a running controller writes one every hour",
        f"rejected the script before its {ORDINALS[classify.SETUP_STEPS + 1]} step",
        f"at the same step {CARDINALS[classify.SAME_FAILURES]} times, in new processes on more than one slot, and not by SIGKILL",
        f"at most {CARDINALS[classify.MAX_RECOMPUTED]} step in progress was retried",
        f"an Xid (not {xids}) or a machine check within the last {CARDINALS[int(RECENT_S / 60)]} minutes",
        f"`{health_warnings.PLANNED_WORDS}`",
        f"`{health_warnings.FAULT_WORDS}`",
        f"`{health_warnings.COMPONENT_WORDS}`",
    ):
        assert rule in text, rule
    assert "prints the head of the chain every hour" in text
    resolved = re.findall(r"`([^`]+)`", row_of(readme("tools/guarantee"), "| `live migration`"))
    assert set(resolved) == {outcome.value for outcome in classify.LOSSLESS_OUTCOMES}


def test_every_cost_formula_is_listed_with_its_source() -> None:
    lines = readme("tools/cost").splitlines()
    for _, formula, source in FORMULAS:
        assert any(f"| {formula} |" in line and source.split()[0].strip(",") in line for line in lines)


def test_every_built_in_rule_is_listed() -> None:
    for rule in DEFAULT_RULES:
        row = row_of(reference("policy.md"), f"| `{rule.name}` |")
        probation = f", probation of {rule.probation_s:g} s" if rule.probation_s else ""
        assert f"| {rule.action.value} | {rule.quarantine}{probation} | {generate.escape(rule.why)} |" in row
        assert set(map(str, rule.codes)) <= set(re.findall(r"\d+", row))


def test_every_signal_is_listed_with_its_rule() -> None:
    text = reference("signals.md")
    for name, source in SOURCE_CLASSES.items():
        assert f"| `{name}` | {generate.escape(source.needs)} |" in text
        for kind, meaning in source.kinds.items():
            row = row_of(text, f"| `{name}` | {'any' if kind == ANY else f'`{kind}`'} |")
            assert generate.escape(meaning) in row
    assert row_of(text, "| `nvml` | `vanished` |").endswith("| `device-vanished` (rebuild) |")
    assert row_of(text, "| `kernel` | `xid` |").endswith("| depends on the code |")
    assert row_of(text, "| `host` | `disk_used` |").endswith("|  |")


def test_settings_example_configures_every_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    [example] = re.findall(r"```toml\n(.*?)```", reference("signals.md"), re.DOTALL)
    (tmp_path / "keepstep.toml").write_text(example)
    options = resolve_sources(resolve({}, {}, tmp_path))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5")
    watch = build_source_runner(options, "n0", 2, tmp_path, lambda text, level: None)
    assert watch is not None
    sources = {runner.source.name: vars(runner.source) for runner in watch._runners}
    assert tuple(sources) == SOURCES == tuple(SOURCE_CLASSES)
    assert {found["_place"].visible for found in sources.values()} == {("4", "5")}
    assert str(sources["kernel"]["_path"]) == "/var/log/kern.log"
    assert sources["prometheus"]["_where"] == "http://localhost:9400/metrics"
    assert "node_edac_uncorrectable_errors" in sources["prometheus"]["_metrics"]
    assert str(sources["infiniband"]["_root"]) == "/host/sys/class/infiniband"
    assert sources["slurm"]["_node"] == sources["kubernetes"]["_node"] == "n17"


def test_every_exit_code_is_listed() -> None:
    listed = {int(code) for code in re.findall(r"(?m)^\| (\d+) \|", reference("exit-codes.md"))}
    defined = {value for name, value in vars(exit_codes).items() if name.startswith("EXIT_")}
    assert listed == defined - {exit_codes.EXIT_INTERRUPTED}  # which is in the row "128 + n"


def test_every_route_is_listed() -> None:
    routes = re.findall(r'\bRoute\("([^"]+)", \w+(, methods)?', source_text("keepstep/controller"))
    served = {f"{'POST' if post else 'GET'} {path.replace(':int', '')}" for path, post in routes}
    assert set(re.findall(r"(?m)^\| `((?:GET|POST) \S+)`", reference("http-api.md"))) == served


def test_every_incident_cause_and_resolution_is_listed() -> None:
    for start, values in (("| `cause`, `reason` |", CAUSES), ("| `resolution` |", RESOLUTIONS)):
        row = row_of(reference("json-output.md"), start)
        assert not [value for value in values if f"`{value}`" not in row]


def test_every_ledger_note_with_a_literal_subject_is_listed() -> None:
    subjects = set(re.findall(r'"about": "(\w+)"', source_text("keepstep")))
    cells = " ".join(re.findall(r"(?m)^\| ([^|]+)\|", readme("ledger")))
    assert subjects and subjects <= set(re.findall(r"`(\w+)`", cells))
