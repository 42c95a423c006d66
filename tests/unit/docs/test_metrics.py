"""The exported metrics, their reference page, the alerts and the dashboard are consistent."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from docs import generate
from keepstep.agent.metrics import NodeMetrics
from keepstep.controller.metrics import EventCounters
from keepstep.controller.net_metrics import NetMetrics
from keepstep.core.actions import Announce
from keepstep.core.events import NodeProgressed, Ticked
from keepstep.core.types import Generation
from keepstep.wire.memory.shared_memory import _WORD_PHASE, WorkerSegment
from tests.support.needs import needs

ROOT = Path(__file__).resolve().parents[3]
RULES = ROOT / "deploy" / "prometheus" / "keepstep.rules.yml"
DASHBOARD = ROOT / "deploy" / "grafana" / "keepstep.json"
MAX_SERIES = 250
SUFFIXES = {
    "counter": ["_total"],
    "gauge": [""],
    "summary": ["_sum", "_count"],
    "histogram": ["_sum", "_count", "_bucket"],
}
NAME = re.compile(r"\bkeepstep_[a-z0-9_]+")


def test_unknown_worker_phase_is_exported_as_unknown(tmp_path: Path) -> None:
    with WorkerSegment.create(str(tmp_path / "page"), 7) as segment:
        segment._words[_WORD_PHASE] = 99
        workers = SimpleNamespace(
            living=lambda: [SimpleNamespace(number=7, segment=segment, pid=os.getpid())]
        )
        ranks, controller = SimpleNamespace(rank_of=lambda worker: 0), SimpleNamespace(lost_since_s=None)
        text = NodeMetrics("n", 2, workers, ranks, controller).text()  # type: ignore[arg-type]
        assert b'phase="unknown"' in text


def documented() -> dict[str, str]:
    """Return the type of each metric in the reference."""
    text = (ROOT / "docs" / "reference" / "metrics.md").read_text(encoding="utf-8")
    return dict(re.findall(r"^\| `(keepstep_\w+)` \| (\w+) \|", text, re.M))


def series_names() -> set[str]:
    """Return the series names that a query may use."""
    found = set()
    for name, kind in documented().items():
        found |= {name.removesuffix("_total") + suffix for suffix in SUFFIXES[kind]}
    return found


def test_reference_lists_exactly_the_exported_metrics() -> None:
    with generate.controller_exporter() as exporter:
        assert exporter.text().startswith(b"# HELP keepstep_")
        families = [*exporter.families(), *generate.agent_metrics(), *NetMetrics().families()]
    exported = {one.name + ("_total" if one.type == "counter" else ""): one.type for one in families}
    assert documented() == exported


def test_series_count_is_independent_of_world_size() -> None:
    counts = []
    for size in (2, 2000):
        with generate.controller_exporter(size) as exporter:
            counts.append(sum(len(family.samples) for family in exporter.families()))
    assert counts[0] == counts[1] < MAX_SERIES


def test_steps_are_counted_once_across_reports_and_restarts() -> None:
    counters = EventCounters()

    def progress(published: int, now_s: float) -> None:
        event = NodeProgressed(node="n", generation=0, published=published, steps={})
        counters.on_event(event, [], now_s)

    for published, now_s in ((0, 0.0), (10, 1.0), (10, 1.1), (8, 1.2), (30, 3.0)):
        progress(published, now_s)
    assert counters.steps_committed == 30 and counters.step_seconds == pytest.approx(2.0)
    assert sum(counters.step_counts) == 20, "a span whose start was not seen has no step time"
    fresh = Generation(number=1, ranks=(4, 5), fresh=True, store="n")
    counters.on_event(Ticked(), [Announce(generation=fresh, reason="again")], 4.0)
    progress(5, 60.0)
    assert counters.steps_committed == 35 and sum(counters.step_counts) == 20


# ---- alerts -------------------------------------------------------------------------------------


def rule_blocks() -> list[str]:
    return RULES.read_text(encoding="utf-8").split("- alert: ")[1:]


def test_each_alert_has_annotations_and_a_runbook_section() -> None:
    runbook = (ROOT / "docs" / "operations.md").read_text(encoding="utf-8")
    anchors = {
        re.sub(r"[^a-z0-9 -]", "", title.lower()).replace(" ", "-")
        for title in re.findall(r"^#+ (.+)$", runbook, re.M)
    }
    sections = dict(re.findall(r"^### Alert: (.+)\n([^#]*)", runbook, re.M))
    for block in rule_blocks():
        name = block.split("\n", 1)[0]
        assert re.search(r"severity: (critical|warning)\n", block), name
        assert "summary: " in block and "description: " in block, name
        [anchor] = re.findall(r"runbook_url: docs/operations\.md#([a-z-]+)", block)
        assert anchor in anchors, f"{name}: docs/operations.md has no section {anchor}"
        section = sections[anchor.removeprefix("alert-").replace("-", " ")]
        assert section.strip(), f"{name}: its section is empty"
        expression = re.search(r"expr: (.+)", block)
        assert expression is not None
        assert set(NAME.findall(expression.group(1))) <= series_names(), name
    assert len(rule_blocks()) >= 10


@pytest.mark.slow
@needs("prometheus", shutil.which("promtool"), "needs Prometheus (as root: apt-get install prometheus)")
def test_promtool_accepts_the_rules_and_their_own_tests() -> None:
    for arguments in (
        ["check", "rules", str(RULES)],
        ["test", "rules", str(RULES.with_name("keepstep.rules.test.yml"))],
    ):
        done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
    tested = RULES.with_name("keepstep.rules.test.yml").read_text(encoding="utf-8")
    untested = [name for block in rule_blocks() if (name := block.split("\n", 1)[0]) not in tested]
    assert not untested, f"alerts without a test: {untested}"


# ---- the dashboard ------------------------------------------------------------------------------


def test_dashboard_panels_are_described_and_query_existing_metrics() -> None:
    board: dict[str, Any] = json.loads(DASHBOARD.read_text(encoding="utf-8"))
    variables = {one["name"]: one for one in board["templating"]["list"]}
    assert (
        variables["datasource"]["type"] == "datasource" and variables["datasource"]["query"] == "prometheus"
    )
    panels = board["panels"]
    numbers = [panel["id"] for panel in panels]
    assert len(numbers) == len(set(numbers)), "ids are unique"
    taken: set[tuple[int, int]] = set()
    for panel in panels:
        title, place = panel["title"], panel["gridPos"]
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert title and not cells & taken and place["x"] + place["w"] <= 24, title
        taken |= cells
        if panel["type"] == "row":
            continue
        assert panel["description"] and panel["fieldConfig"]["defaults"]["unit"], title
        assert panel["datasource"]["uid"] == "${datasource}", title
        letters = [target["refId"] for target in panel["targets"]]
        assert letters and len(letters) == len(set(letters)), title
        for target in panel["targets"]:
            names = NAME.findall(target["expr"])
            assert names and set(names) <= series_names(), f"{title}: {target['expr']}"
            assert set(re.findall(r"\$(\w+)", target["expr"])) <= {*variables, "__rate_interval"}, title
            assert target["legendFormat"] and target["datasource"]["uid"] == "${datasource}", title
    for variable in variables.values():
        assert set(NAME.findall(str(variable.get("definition", "")))) <= series_names()


@needs("prometheus", shutil.which("promtool"), "needs Prometheus (as root: apt-get install prometheus)")
def test_promtool_can_read_every_query_of_the_dashboard(tmp_path: Path) -> None:
    """Check the queries as recording rules, with Grafana's variables substituted."""
    board: dict[str, Any] = json.loads(DASHBOARD.read_text(encoding="utf-8"))
    queries = [target["expr"] for panel in board["panels"] for target in panel.get("targets", ())]
    values = {"$__rate_interval": "1m", "$controller": "a:1|b:1", "$agent": ".*", "$monitor": ".*"}
    rules = ["groups:", "- name: dashboard", "  rules:"]
    for number, query in enumerate(queries):
        for name, value in values.items():
            query = query.replace(name, value)
        rules += [f"  - record: query:{number}", f"    expr: {json.dumps(query)}"]
    (file := tmp_path / "rules.yml").write_text("\n".join(rules) + "\n")
    done = subprocess.run(
        ["promtool", "check", "rules", str(file)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{len(queries)} rules found" in done.stdout and len(queries) > 25
