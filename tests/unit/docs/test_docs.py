"""The docs say what is there: every option on its command's page, command lines that exist, the guarantee's own figures."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from keepstep.agent.diagnostics.host_dump import RECENT_S
from keepstep.cli.main import COMMANDS, app
from keepstep.core.accounting import classify
from keepstep.core.accounting.guarantee import Terms
from keepstep.core.accounting.job_history import SILENT_S
from keepstep.ledger.signing import INTERVAL_S

ROOT = Path(__file__).resolve().parents[3]
PAGES = ROOT / "docs" / "commands"
MAKEFILE = (ROOT / "Makefile").read_text(encoding="utf-8")
SHOWN = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*.py")])


WORDS = ("no", "one", "two", "three", "four", "five")
PLACES = ("", "first", "second", "third", "fourth", "fifth")


def test_the_guarantees_written_rules_are_those_that_decide() -> None:
    """Each figure in docs/guarantee.md that a constant holds as well; change both or none."""
    text = " ".join((ROOT / "docs" / "guarantee.md").read_text(encoding="utf-8").split())
    terms, xids = Terms(), ", ".join(map(str, classify._APPLICATION_XIDS))
    assert SILENT_S == 24 * 3600 and INTERVAL_S == 3600, "a day and an hour, as the page says"
    for rule in (
        f"at least {terms.target:.0%} of the failures that Keepstep has to resolve",
        f"a credit of {terms.credit:.0%} of the next renewal",
        f"all of it within the last {classify.TEARDOWN_S:g} s",
        "a running controller writes an entry every hour, so one that has written none for a day and names no end was lost",
        f"Keepstep refused what it does, before its {PLACES[classify.SETUP_STEPS + 1]} step",
        f"at the same step, {WORDS[classify.SAME_FAILURES]} times, in new processes on more than one slot, and not by SIGKILL",
        f"at most the {WORDS[classify.MAX_RECOMPUTED]} step that was under way was begun again",
        f"named an Xid (not {xids}) or a machine check within the last {WORDS[int(RECENT_S / 60)]} minutes",
        "prints the head of the chain every hour",
    ):
        assert rule in text, rule
    kept = next(line for line in text.split(" | ") if "live migration;" in line)
    named = {outcome for outcome in classify.Outcome if outcome.value in kept.split("; ")}
    assert named == set(classify.LOSSLESS_OUTCOMES), "the outcomes that the table calls resolved"


def options(command: Any) -> set[str]:
    """The long names, as the help shows them; of subcommands as well."""
    found = set()
    for parameter in command.params:
        names = [name for name in getattr(parameter, "opts", ()) if name.startswith("--")]
        if names and names[0] != "--help":
            found.add(names[0])
    for sub in getattr(command, "commands", {}).values():
        found |= options(sub)
    return found


@pytest.mark.parametrize("name", COMMANDS)
def test_every_option_is_documented(name: str) -> None:
    group: Any = get_command(app)
    command = group.get_command(None, name)
    page = (PAGES / f"{name}.md").read_text(encoding="utf-8")
    missing = sorted(option for option in options(command) if option not in page)
    assert not missing, f"docs/commands/{name}.md does not name {missing}"


def known(command: Any) -> set[str]:
    """Every spelling of every option, the hidden ones and those of subcommands too."""
    found = {name for parameter in command.params for name in getattr(parameter, "opts", ())}
    return found.union(*(known(sub) for sub in getattr(command, "commands", {}).values()))


@pytest.mark.parametrize("path", SHOWN, ids=lambda path: path.name)
def test_every_command_line_that_is_shown_exists(path: Path) -> None:
    group: Any = get_command(app)
    text = path.read_text(encoding="utf-8").replace("\\\n", " ")
    wrong = []
    for name, rest in re.findall(r"(?:^ *|`|')keepstep ([a-z]+)\b([^`\n#|]*)", text, re.MULTILINE):
        command = group.get_command(None, name)
        # What follows a script or module is its own; `prove` may have its faults there.
        own, script, behind = re.split(r"( \S+\.py\b| -m \S+|$)", rest, maxsplit=1)
        if name == "prove" and "--" not in own:
            own += script + behind
        flags = {*re.findall(r"(?<![\w-])--?[a-z][\w-]*", own)} - {"--help", "-h"}
        signed_text = (name, path.name) == ("ledger", "ledger.md")
        if not signed_text and (command is None or not flags <= known(command)):
            wrong.append(f"keepstep {name}{rest}")
    wrong += [name for name in re.findall(r"`make ([a-z]+)", text) if f"\n{name}:" not in MAKEFILE]
    wrong += [name for name in re.findall(r"python (\w+/[\w/]+\.py)", text) if not (ROOT / name).exists()]
    assert not wrong
