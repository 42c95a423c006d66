"""Render the guarantee report as Markdown or as a self-contained HTML page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep.core.text import counted, span
from keepstep.escaping import for_html, for_markdown

RULES = "docs/reference/guarantee.md"
_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; color: #222; margin: 2rem auto; max-width: 76rem; padding: 0 1rem }
table { border-collapse: collapse; margin: 1rem 0 } th, td { text-align: left; vertical-align: top; padding: .3rem .8rem .3rem 0 }
th { border-bottom: 2px solid #444; white-space: nowrap } td { border-bottom: 1px solid #ddd; overflow-wrap: anywhere }
td:first-child { white-space: nowrap }
.verdict { font-size: 1.25rem } @media (prefers-color-scheme: dark) { body { background: #181818; color: #ddd } td { border-color: #444 } }
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Section:
    """A report section, with a heading, paragraphs and a table. Only `rows` may hold users' text."""

    title: str
    text: Sequence[str] = ()
    head: Sequence[str] = ()
    rows: Sequence[Sequence[str]] = ()


def as_text(report: Mapping[str, Any]) -> str:
    """Return the report as Markdown."""
    lines = [f"# {_title(report)}", "", f"**{_summary(report)}**"]
    for section in _sections(report):
        lines += ["", f"## {section.title}"]
        for sentence in section.text:
            lines += ["", sentence]
        if section.rows:
            lines += ["", _row(section.head), "| --- " * len(section.head) + "|", *map(_row, section.rows)]
    return "\n".join(lines)


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(map(for_markdown, cells)) + " |"


def as_page(report: Mapping[str, Any]) -> str:
    """Return the report as an HTML page without scripts, images or links."""
    parts = [f"<h1>{for_html(_title(report))}</h1>", f'<p class="verdict">{for_html(_summary(report))}</p>']
    for section in _sections(report):
        parts += [
            f"<h2>{for_html(section.title)}</h2>",
            *(f"<p>{for_html(sentence)}</p>" for sentence in section.text),
        ]
        if section.rows:
            head = "".join(f"<th>{for_html(cell)}</th>" for cell in section.head)
            rows = ("".join(f"<td>{for_html(cell)}</td>" for cell in row) for row in section.rows)
            body = "".join(f"<tr>{row}</tr>" for row in rows)
            parts.append(f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>")
    return (
        f'<!doctype html>\n<html lang="en"><head><meta charset="utf-8"><title>{for_html(_title(report))}</title>'
        f"<style>{_STYLE}</style></head><body>{''.join(parts)}</body></html>"
    )


# ---- content --------------------------------------------------------------------------------------


def percent(value: float | None) -> str:
    """Format a percentage, rounding down so that 89.99% never reads as 90%."""
    return "n/a" if value is None else f"{int(value * 10_000 + 1e-6) / 100:g}%"


def _term(value: float) -> str:
    """Format a target or credit as it was given."""
    return f"{value * 100:.10g}%"


def _title(report: Mapping[str, Any]) -> str:
    return f"Guarantee report from {report['from'][:10]} to {report['to'][:10]}"


def _summary(report: Mapping[str, Any]) -> str:
    if not report["provisional"]:
        return _verdict(report)
    jobs = report["jobs"]["provisional"]
    return f"{_verdict(report)} Provisional: {counted(jobs, 'job')} {'has' if jobs == 1 else 'have'} no end."


def _verdict(report: Mapping[str, Any]) -> str:
    """Give the period's rate and the verdict on its contract years. Earlier failures are only in the tables."""
    years, terms, period = report["years"], report["terms"], report["under_contract"]
    if not years:
        return f"No contract year has begun by {report['to'][:10]}: the first one begins on {terms['start']}."
    in_period, in_years = period["supported_failures"], sum(year["supported_failures"] for year in years)
    if not in_years and not in_period:
        return "No supported failures occurred."
    target = f"(target {_term(terms['target'])}, {_met(years)})"
    if in_years <= in_period:
        return f"{_rate(period['resolved_supported'], in_period)} {target}."
    whole = _rate(sum(year["resolved_supported"] for year in years), in_years)
    part = _rate(period["resolved_supported"], in_period) if in_period else "No supported failures occurred"
    return (
        f"{part} in this period. Over the whole of {counted(len(years), 'contract year')}, {whole} {target}."
    )


def _rate(resolved: int, failures: int) -> str:
    return f"{percent(resolved / failures)}: {resolved} of {counted(failures, 'failure')} cost no progress"


def _met(years: Sequence[Mapping[str, Any]]) -> str:
    """Say whether the target was met. Credit is due only for a completed year."""
    missed = [year["over"] for year in years if not year["met"]]
    if any(missed):
        return f"missed in {counted(sum(missed), 'contract year')}: credit is due"
    if missed:
        return "missed so far in the current year"
    if len(years) > 1:
        return "met in every contract year"
    return "met" if years[0]["over"] else "met so far"


def _sections(report: Mapping[str, Any]) -> list[Section]:
    warnings = [[text] for text in report.get("warnings", ())]
    return [
        *([Section(title="Ambiguous terms", head=("reading",), rows=warnings)] if warnings else ()),
        _rates(report["total"], report["unverified"], report["needless_recoveries"]),
        _years(report),
        _costs(report),
        *_checkpoints(report["checkpoints"]),
        *_resizes(report["resizes"]),
        Section(
            title="Causes and outcomes",
            head=("cause", "failures", "outcome", "failures"),
            rows=_side_by_side(report["causes"], report["outcomes"]),
        ),
        _failures(report["incidents"]),
        _ledgers(report["ledgers"]),
    ]


def _checkpoints(counts: Mapping[str, int]) -> list[Section]:
    if not any(counts.values()):
        return []
    rows = [
        ["saves", str(counts["saved"]), ""],
        ["failed saves", str(counts["failed"]), ""],
        ["rollbacks within a run", str(counts["rollbacks"]), str(counts["steps_lost_in_rollbacks"])],
        ["resumes of an earlier run", str(counts["resumes"]), str(counts["steps_lost_between_runs"])],
    ]
    text = ["A run that was cut off counts as a failure only if its own ledger is in this report."]
    if changed := counts.get("resumes_with_changes"):
        text.append(
            f"Resumes that applied changes, after which the run is no longer the same one: {changed}."
        )
    return [Section(title="Checkpoints", text=text, head=("", "count", "steps lost"), rows=rows)]


def _resizes(resizes: Sequence[Mapping[str, Any]]) -> list[Section]:
    head = ("time", "job", "step", "from", "to")
    rows = [[str(resize[key]) for key in head] for resize in resizes]
    text = ["The steps after each change are not bit-identical to a run without it."]
    return [Section(title="Changes of world size", text=text, head=head, rows=rows)] if rows else []


def _ledgers(ledgers: Sequence[Mapping[str, Any]]) -> Section:
    text = ["To verify a ledger without installing Keepstep, run python3 verify_ledger.py LEDGER HEAD."]
    text += [
        f"Ledger {place + 1} has the same incidents as ledger {one['same_incidents_as'] + 1}, in another chain. "
        "Both are counted: check that it is not a rewritten copy."
        for place, one in enumerate(ledgers)
        if one["same_incidents_as"] is not None
    ]
    rows = [
        [
            str(place + 1),
            one["job"],
            one["from"],
            one["to"] if one["ended"] else f"{one['to']}, {'lost' if one['lost'] else 'not ended'}",
            str(one["entries"]),
            one["head"],
            one["path"],
        ]
        for place, one in enumerate(ledgers)
    ]
    head = ("", "job", "from", "to", "entries", "head", "file")
    return Section(title="Ledgers", text=text, head=head, rows=rows)


def _rates(total: Mapping[str, Any], unverified: int, needless: int) -> Section:
    names = (
        ("all failures", "failures", "resolved", "rate_of_all"),
        ("supported failures", "supported_failures", "resolved_supported", "rate_of_supported"),
    )
    text = [
        "Resolved means that no committed step was lost or recomputed and there was no rollback. The "
        f"step in progress may be retried. The rules are in {RULES}."
    ]
    if total["moved_ahead"]:
        moved = f"The resolved failures include {counted(total['moved_ahead'], 'migration')} on a warning of a fault"
        text.append(
            f"{moved}; without such migrations the rate is {percent(total['rate_without_moved_ahead'])}."
        )
    if unverified:
        text.append(
            f"Unverified: {unverified} of the resolved failures. They lost no progress, but transparent mode's "
            "checks had not shown that such a recovery is bit-exact."
        )
    text.append(
        f"Needless recoveries: {needless}. A recovery on a suspicion that turned out wrong is never a resolved "
        "failure, and is an unresolved one if it cost progress."
    )
    return Section(
        title="Failures",
        text=text,
        head=("", "failures", "resolved without lost progress", "rate"),
        rows=[
            [name, str(total[count]), str(total[good]), percent(total[rate])]
            for name, count, good, rate in names
        ],
    )


def _years(report: Mapping[str, Any]) -> Section:
    terms, rows = report["terms"], []
    for year in report["years"]:
        verdict = "met" if year["met"] else "missed"
        due = _term(year["credit"]) if year["credit"] else "none"
        if not year["over"]:
            verdict += " so far"
            due = f"{due} would be due" if year["credit"] else "the year is in progress"
        if year["provisional"]:
            verdict += ", provisional"
        rows.append(
            [
                f"from {year['from']}, before {year['before']}",
                f"{year['resolved_supported']} of {year['supported_failures']}",
                percent(year["rate_of_supported"]),
                percent(year["rate_of_all"]),
                _term(terms["target"]),
                verdict,
                due,
            ]
        )
    head = ("contract year", "resolved", "rate of supported", "rate of all", "target", "", "credit due")
    text = [
        f"The target ({_term(terms['target'])}) and the credit ({_term(terms['credit'])}) are terms that a provider "
        "and its customer configure, with --target and --credit. Keepstep promises neither.",
        "Each year is evaluated as a whole. Failures before the first year are not counted in any year.",
    ]
    return Section(title="Contract years", text=text, head=head, rows=rows)


def _costs(report: Mapping[str, Any]) -> Section:
    most = " at most" if report["at_most"] else ""
    truncated = sum(one["counted"] and _lost_steps_unknown(one) for one in report["incidents"])
    rest = (
        f", plus all steps of {counted(truncated, 'job')} whose ledger stops abruptly or counts none"
        if truncated
        else ""
    )
    gpu_time = report["gpu_time"]
    rows = [
        ["steps lost", f"{report['steps_lost']}{most}{rest}"],
        ["steps retried", str(report["steps_recomputed"])],
        [
            "time in which no rank trained",
            f"{report['stalled_s']:.1f} s of {span(report['jobs']['hours'] * 3600)}",
        ],
        ["GPU-hours wasted", f"{report['wasted_gpu_s'] / 3600:.2f}{most}"],
        ["nodes online", percent(report["node_uptime"])],
        [
            "GPU time not lost to failures",
            f"{'at least ' if gpu_time['at_least'] else ''}{percent(gpu_time['kept'])}",
        ],
    ]
    text = [
        "Providers usually report node uptime. A node can be online while its training job is stalled "
        "or lost, so uptime is shown only for comparison."
    ]
    return Section(title="Cost of failures and node uptime", text=text, head=("", ""), rows=rows)


def _side_by_side(left: Mapping[str, int], right: Mapping[str, int]) -> list[list[str]]:
    pairs = [[[name, str(count)] for name, count in side.items()] for side in (left, right)]
    longest = max(map(len, pairs))
    first, second = ([*side, *[["", ""]] * (longest - len(side))] for side in pairs)
    return [a + b for a, b in zip(first, second, strict=True)]


def _failures(incidents: Sequence[Mapping[str, Any]]) -> Section:
    head = (
        "time",
        "ledger and incident",
        "what happened",
        "cause",
        "outcome",
        "counts as",
        "cost",
        "evidence",
    )
    return Section(title="Failures and their evidence", head=head, rows=[_failure(one) for one in incidents])


def _failure(one: Mapping[str, Any]) -> list[str]:
    if not one["counted"]:
        counts = f"not a failure: {one['exempt']}"
    elif not one["supported"]:
        counts = "failure, not supported"
    else:
        counts = "resolved" if one["resolved"] else "not resolved"
        counts += ", unverified" if one["resolved"] and one["unverified"] else ""
    most = "at most " if one["at_most"] else ""
    lost = "all its steps" if _lost_steps_unknown(one) else f"{most}{counted(one['steps_lost'], 'step')}"
    cost = f"{one['stalled_s']:.2f} s, {lost} lost, {one['steps_recomputed']} retried"
    evidence = [f"entries {_runs(one['entries'])}", *map(str, filter(None, [one["blame"]])), *one["files"]]
    evidence += [f"unverified: {one['unverified']}"] if one["unverified"] else []
    evidence += [f"needless: {one['needless']}"] if one["needless"] else []
    evidence += [f"corrected by {fix.get('by')}: {fix.get('reason')}" for fix in one["corrections"]]
    because = "" if one["because"] == one["reason"] else f": {one['because']}"
    return [
        one["time"],
        f"{one['ledger'] + 1}, {'the end' if one['number'] is None else one['number']}",
        one["reason"],
        f"{one['cause']} ({one['confidence']} confidence){because}",
        "stopped" if one["stopped"] and not one["counted"] else one["outcome"],
        counts,
        cost,
        "; ".join(evidence),
    ]


def _lost_steps_unknown(one: Mapping[str, Any]) -> bool:
    """Return whether steps were lost but the ledger does not say how many."""
    return bool(one["at_most"]) and not one["steps_lost"]


def _runs(numbers: Sequence[int]) -> str:
    return ", ".join(map(str, numbers))
