"""Update the generated parts of docs/reference from the code.

The output is committed, so that the pages are complete when read in the repository. Each part replaces the
text between `<!-- name:begin -->` and `<!-- name:end -->`. With --check, nothing is written, and the exit
code is 1 if a page is out of date.
"""

from __future__ import annotations

import argparse
import contextlib
import inspect
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click
from prometheus_client.core import Metric

from keepstep.agent.metrics import NodeMetrics
from keepstep.cli.launch_options import FLAGS, LaunchCommand
from keepstep.cli.main import COMMAND_GROUPS, command_of
from keepstep.config.settings import ALL_COMMANDS, SETTINGS, Flag, Group, Setting
from keepstep.controller.metrics import EventCounters, JobMetrics
from keepstep.controller.net_metrics import NetMetrics
from keepstep.core.events import AgentJoined, Ticked
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.policy.rules import ANY, DEFAULT_RULES, Rule
from keepstep.launcher.health_sources import SOURCE_CLASSES
from keepstep.ledger.store import Ledger
from keepstep.transparent.integrations import catalog

REFERENCE = Path(__file__).resolve().parent / "reference"


def escape(text: str) -> str:
    """Convert help text to one line of Markdown, with flags in code spans."""
    parts = " ".join(text.split()).split("`")
    for index in range(0, len(parts), 2):  # the text outside code spans
        plain = parts[index].replace("<", "&lt;").replace("*", r"\*").replace("] [", "; ")
        parts[index] = re.sub(r"(?<![\w-])--[a-z][\w-]*", r"`\g<0>`", plain)
    return "`".join(parts)


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [headings, ["---"] * len(headings), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "&#124;") for cell in line) + " |" for line in lines)


def code(text: str) -> str:
    # Inside backticks, GitHub and MkDocs disagree on how to escape a table's separator.
    return f"<code>{text}</code>" if "|" in text else f"`{text}`"


def commands() -> str:
    sections = []
    for heading, names in COMMAND_GROUPS.items():
        sections.append(f"## {heading.capitalize()}")
        for name in names:
            sections += command_sections(f"keepstep {name}", command_of(name))
    return "\n\n".join(sections)


def command_sections(title: str, command: Any) -> list[str]:
    """Return the paragraphs that describe a command and its subcommands."""
    context = click.Context(command, info_name=title)
    sections = [f"### {title}", f"```text\n{title} {' '.join(command.collect_usage_pieces(context))}\n```"]
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        preformatted = paragraph.startswith("\b")
        sections.append(f"```text\n{paragraph[2:]}\n```" if preformatted else escape(paragraph))
    if type(command) is LaunchCommand:  # the subcommands of submit have options of their own
        sections.append("Its options are listed under [Settings](settings.md).")
    elif rows := [row for parameter in command.params if (row := parameter.get_help_record(context))]:
        sections.append(table(("Option", "Description"), [(code(name), escape(text)) for name, text in rows]))
    for name, subcommand in getattr(command, "commands", {}).items():
        sections += command_sections(f"{title} {name}", subcommand)
    return sections


def settings() -> str:
    sections = []
    for group in Group:
        rows = [setting_row(flag) for flag in FLAGS if flag.group is group and flag.description]
        sections += [f"## {group.value}", table(("Option and variable", "Description", "Default"), rows)]
    return "\n\n".join(sections)


def setting_row(flag: Flag) -> tuple[str, str, str]:
    names = code(f"{flag.short + ', ' if flag.short else ''}--{flag.name} {flag.metavar}".rstrip())
    if isinstance(flag, Setting) and flag in SETTINGS:
        names += f"<br>`{flag.variable}`"
    description = escape(flag.description)
    if set(flag.commands) != set(ALL_COMMANDS):
        description += f" ({', '.join(map(code, flag.commands))})"
    return names, description, escape(flag.default_help)


@contextlib.contextmanager
def controller_exporter(world_size: int = 2) -> Iterator[JobMetrics]:
    """Yield the exporter of a job that is starting."""
    machine = JobMachine(JobConfig(world_size=world_size, spares=1, job="j"))
    machine.step(AgentJoined(node="here", slots=world_size + 1), 0.0)
    machine.step(Ticked(), 0.1)
    with tempfile.TemporaryDirectory() as folder, Ledger(Path(folder) / "ledger.sqlite") as ledger:
        yield JobMetrics(
            job="j",
            mode="run",
            counters=EventCounters(),
            ledger=ledger,
            snapshot=machine.snapshot,
            incidents=list,
            agents=lambda: (1, 0),
        )


def agent_metrics() -> list[Metric]:
    """Return the metric families of an agent without workers."""
    stub: Any = SimpleNamespace(living=list, lost_since_s=None)
    return list(NodeMetrics("n", 2, stub, stub, stub).families())


def metrics() -> str:
    with controller_exporter() as controller:
        controller_metrics = list(controller.families())
    rows = []
    exporters = {
        "controller": controller_metrics,
        "agent": agent_metrics(),
        "monitor": NetMetrics().families(),
    }
    for exporter, families in exporters.items():
        for family in families:
            name = family.name + ("_total" if family.type == "counter" else "")
            labels = ", ".join(code(label) for label in getattr(family, "_labelnames", ()) if label != "le")
            rows.append((code(name), family.type, labels, exporter, escape(family.documentation)))
    return table(("Metric", "Type", "Labels", "Exporter", "Meaning"), rows)


def sources() -> str:
    return table(
        ("Source", "Requires"), [(code(name), escape(one.needs)) for name, one in SOURCE_CLASSES.items()]
    )


def signals() -> str:
    rows = [
        (code(name), "any" if kind == ANY else code(kind), escape(meaning), matching_rules(name, kind))
        for name, source in SOURCE_CLASSES.items()
        for kind, meaning in source.kinds.items()
    ]
    return table(("Source", "Kind", "Meaning", "Rule"), rows)


def matching_rules(source: str, kind: str) -> str:
    """Describe the built-in rules for a signal, other than the catch-all rule."""
    found = [
        rule
        for rule in DEFAULT_RULES
        if rule.source in (ANY, source)
        and rule.covers_kind(source, kind)
        and {rule.source, rule.kind} != {ANY}
    ]
    if any(rule.codes for rule in found):
        return "depends on the code"
    if kind == "unreadable":  # never critical
        found = [rule for rule in found if rule.severity != "critical"]
    found = [rule for rule in found if rule.kind == kind] or found  # these come before the source's rule
    return ", ".join(f"`{rule.name}` ({rule.action.value})" for rule in found)


def rules() -> str:
    rows = [
        (code(rule.name), condition(rule), rule.action.value, quarantine(rule), escape(rule.why))
        for rule in DEFAULT_RULES
    ]
    return table(("Rule", "Condition", "Action", "Quarantine", "Reason"), rows)


def quarantine(rule: Rule) -> str:
    return rule.quarantine + (f", probation of {rule.probation_s:g} s" if rule.probation_s else "")


def condition(rule: Rule) -> str:
    signal = "any signal" if rule.kind == ANY else code(rule.kind)
    parts = (
        (True, f"{signal} {', '.join(map(str, rule.codes))}".rstrip()),
        (rule.source != ANY, f"from `{rule.source}`"),
        (rule.detail, f'containing "{rule.detail}"'),
        (rule.severity != "info", f"at least `{rule.severity}`"),
        (rule.above is not None, f"above {rule.above or 0:g}"),
        (rule.over_limit, "at its limit"),
        (rule.times > 1, f"{rule.times} times in {rule.window_s:g} s"),
        (rule.windows > 1, f"for {rule.windows} windows of {rule.window_s:g} s"),
    )
    return ", ".join(text for applies, text in parts if applies)


def libraries() -> str:
    rows = [
        (
            integration.name,
            ", ".join(integration.tested) or ("none" if integration.distributions else ""),
            integration.purpose,
        )
        for integration in catalog.built_in()
    ]
    return table(
        ("Library", "Tested versions", "What Keepstep does"), sorted(rows, key=lambda row: row[0].lower())
    )


def adapters() -> str:
    rows = [
        (
            code(adapter.module),
            ", ".join(code(target.rpartition(":")[2]) for target in adapter.targets),
            adapter.consequence,
        )
        for integration in catalog.built_in()
        for adapter in integration.adapters
    ]
    return table(("Module", "Patches or needs", "Otherwise"), sorted(rows))


PAGES: dict[str, tuple[Callable[[], str], ...]] = {
    "cli.md": (commands,),
    "settings.md": (settings,),
    "metrics.md": (metrics,),
    "signals.md": (sources, signals),
    "policy.md": (rules,),
    "integrations.md": (libraries, adapters),
}


def render(page: str) -> str:
    """Return a page of the reference with its generated parts updated."""
    text = (REFERENCE / page).read_text(encoding="utf-8")
    for part in PAGES[page]:
        begin, end = f"<!-- {part.__name__}:begin -->", f"<!-- {part.__name__}:end -->"
        text = f"{text[: text.index(begin)]}{begin}\n\n{part()}\n\n{text[text.index(end) :]}"
    return text


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a page is out of date")
    check = parser.parse_args().check
    for page in PAGES:
        path, text = REFERENCE / page, render(page)
        if text != path.read_text(encoding="utf-8"):
            if check:
                raise SystemExit(f"docs/reference/{page} is out of date: run `make docs`")
            path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
