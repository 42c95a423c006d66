"""The sources' signal kinds, the default policy's rules and docs/reference/signals.md are consistent."""

from __future__ import annotations

from pathlib import Path

from keepstep.config.settings import SOURCES
from keepstep.core.policy.rules import ANY, DEFAULT_RULES, Rule
from keepstep.launcher.health_sources import SOURCE_CLASSES
from keepstep.launcher.policy_lint import CONTROLLER_SIGNALS

PAGE = Path(__file__).resolve().parents[3] / "docs" / "reference" / "signals.md"


def rules_for(source: str, kind: str) -> list[Rule]:
    """Return the default rules that match this signal, except for catch-all rules."""
    return [
        rule
        for rule in DEFAULT_RULES
        if rule.source in (ANY, source)
        and rule.covers_kind(source, kind)
        and (rule.source, rule.kind) != (ANY, ANY)
    ]


def default_action(source: str, kind: str) -> str:
    rules = rules_for(source, kind)
    if any(rule.codes for rule in rules):
        return "depends on the code"
    if kind == "unreadable":  # never critical
        rules = [rule for rule in rules if rule.severity != "critical"]
    rules = [rule for rule in rules if rule.kind == kind] or rules
    return ", ".join(f"`{rule.name}` ({rule.action.value})" for rule in rules)


def test_every_configurable_source_is_registered_under_its_name() -> None:
    assert tuple(SOURCE_CLASSES) == SOURCES
    assert [source.name for source in SOURCE_CLASSES.values()] == list(SOURCES)


def test_every_default_rule_matches_a_signal_that_a_source_sends() -> None:
    sent = {(source.name, kind) for source in SOURCE_CLASSES.values() for kind in source.kinds}
    sent |= {(source, kind) for source, kinds in CONTROLLER_SIGNALS.items() for kind in kinds}
    for rule in DEFAULT_RULES:
        assert any(rule.source in (ANY, source) and rule.kind in (ANY, kind) for source, kind in sent), (
            rule.name
        )


def test_docs_list_every_signal_with_its_default_action() -> None:
    page = PAGE.read_text(encoding="utf-8")
    notes = (PAGE.parents[2] / "keepstep/monitor/sources/README.md").read_text(encoding="utf-8")
    assert all(f"`{kind}`" in page + notes for kinds in CONTROLLER_SIGNALS.values() for kind in kinds)
    for source in SOURCE_CLASSES.values():
        for kind, what in source.kinds.items():
            shown = "any" if kind == "*" else f"`{kind}`"
            row = f"| `{source.name}` | {shown} | {what} | {default_action(source.name, kind)} |"
            assert row in page, f"docs/reference/signals.md lacks: {row}"
        assert f"| `{source.name}` | {source.needs} |" in page, (
            f"docs/reference/signals.md lacks what {source.name} needs"
        )
