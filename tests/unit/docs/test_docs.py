"""Commands, options, paths and links in the documentation exist."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from markdown.extensions.toc import slugify

import keepstep
from docs.hooks import source_files
from keepstep.cli.launch_options import LaunchCommand
from keepstep.cli.main import COMMANDS, app, command_of
from keepstep.config.script_check import LAUNCHERS
from tests.compat.interface import PYTHON_NAMES

ROOT = Path(__file__).resolve().parents[3]
DOCS = ROOT / "docs"
MAKEFILE = (ROOT / "Makefile").read_text(encoding="utf-8")
OUTSIDE_PAGES = sorted({*ROOT.glob("*.md"), *(path for path in source_files() if path.suffix == ".md")})
PAGES = [*OUTSIDE_PAGES, *sorted(DOCS.rglob("*.md"))]
FLAG = re.compile(r"(?<![\w-])--?[a-z][\w-]*")


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def relative(path: Path) -> str:
    return str(path.relative_to(ROOT))


def with_subcommands(title: str, command: Any) -> Iterator[tuple[str, Any]]:
    yield title, command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from with_subcommands(f"{title} {name}", subcommand)


def documented_options(text: str) -> set[str]:
    """Return the whole flags in the first column of the tables in `text`."""
    return {flag for cell in re.findall(r"(?m)^\| ([^|]+)\|", text) for flag in FLAG.findall(cell)}


def test_longer_flag_or_mention_does_not_document_an_option() -> None:
    assert documented_options("| `--join-timeout SECONDS` | See `--join`. |") == {"--join-timeout"}


@pytest.mark.parametrize("name", COMMANDS)
def test_every_option_is_documented(name: str) -> None:
    sections = dict(re.findall(r"(?ms)^### ([^\n]+)\n(.*?)(?=^#|\Z)", read(DOCS / "reference/cli.md")))
    for title, command in with_subcommands(f"keepstep {name}", command_of(name)):
        text = sections[title]
        if type(command) is LaunchCommand:
            text = read(DOCS / "reference/settings.md")
        documented = documented_options(text)
        for parameter in command.params:
            flags = {flag for flag in parameter.opts if flag.startswith("--")}
            assert not flags or parameter.hidden or flags & documented, f"{title} {min(flags)}"


def accepted_flags(command: Any) -> set[str]:
    """Return every spelling of every option, including hidden ones and those of subcommands."""
    commands = [one for _, one in with_subcommands("", command)]
    return {flag for one in commands for parameter in one.params for flag in parameter.opts}


@pytest.mark.parametrize("path", [*PAGES, *sorted(ROOT.glob("examples/*.py"))], ids=relative)
def test_command_lines_are_valid(path: Path) -> None:
    text = read(path).replace("\\\n", " ")
    # A submitted command of Keepstep is checked against its own flags.
    text = re.sub(r"(keepstep submit [^`\n]*) (?=keepstep )", r"\1\n", text)
    wrong = []
    for name, rest in re.findall(r"(?:^ *|^\$ .*?|`|')keepstep ([a-z]+)\b([^`\n#|]*)", text, re.MULTILINE):
        command = app.get_command(None, name)
        # Arguments after a script, module or launcher belong to it, but `prove` also accepts its faults there.
        own, script, after = re.split(
            rf"( \S+\.py\b| -m \S+| (?:{'|'.join(LAUNCHERS)}) |$)", rest, maxsplit=1
        )
        if name == "prove" and "--" not in own:
            own += script + after
        flags = {*FLAG.findall(own)} - {"--help", "-h"}
        signed_text = (name, path.name) == ("ledger", "guarantee.md")
        if not signed_text and (command is None or not flags <= accepted_flags(command)):
            wrong.append(f"keepstep {name}{rest}")
    wrong += [name for name in re.findall(r"`make ([a-z-]+)", text) if f"\n{name}:" not in MAKEFILE]
    wrong += [name for name in re.findall(r"python (\w+/[\w/]+\.py)", text) if not (ROOT / name).exists()]
    assert not wrong


@pytest.mark.parametrize("path", PAGES, ids=relative)
def test_source_paths_exist(path: Path) -> None:
    """Paths are relative to the repository or, as in the code map, to the package."""
    bases = (ROOT, ROOT / "keepstep")
    folders = {"keepstep", "tests", "benchmarks", "examples", "deploy", "docs"}
    folders |= {one.parent.name for one in ROOT.glob("keepstep/*/__init__.py")}
    named = [name for name, top in re.findall(r"`((\w+)/[\w./-]*)`", read(path)) if top in folders]
    assert not [name for name in named if not any((base / name).exists() for base in bases)]


def anchors(page: Path) -> set[str]:
    return {slugify(heading, "-") for heading in re.findall(r"(?m)^#+ (.+)$", read(page))}


def missing_pages(text: str) -> list[str]:
    """Return the pages and sections that `text` names and the manual lacks.

    A section follows its page as an anchor, or after a comma as a heading in quotes.
    """
    missing = []
    for found in re.finditer(r'((?:docs|keepstep|benchmarks)/[\w/-]+\.md)(?:#([\w-]+)|, "([^"\n]+)")?', text):
        page, section = ROOT / found[1], found[2] or found[3]
        if not page.exists() or (section and slugify(section, "-") not in anchors(page)):
            missing.append(found[0])
    return missing


def test_missing_page_or_section_is_found() -> None:
    assert not missing_pages('docs/operations.md#alerts and docs/operations.md, "Alert: inexact"')
    for name in ("docs/absent.md", "docs/operations.md#absent", 'docs/operations.md, "Absent"'):
        assert missing_pages(f"see {name}.") == [name]


@pytest.mark.parametrize("folder", ["keepstep", "deploy", "examples", "benchmarks"])
def test_pages_named_in_source_exist(folder: str) -> None:
    suffixes = {".py", ".js", ".html", ".json", ".yml", ".yaml", ".service", ""}
    sources = [path for path in (ROOT / folder).rglob("*") if path.suffix in suffixes and path.is_file()]
    assert sources
    assert not {relative(path): missing for path in sources if (missing := missing_pages(read(path)))}


@pytest.mark.parametrize("path", OUTSIDE_PAGES, ids=relative)
def test_links_outside_the_manual_resolve(path: Path) -> None:
    """MkDocs checks the links in docs/."""
    for name, anchor in re.findall(r"(?<!\\)\]\((?!https?:)([^)#]*)#?([^)]*)\)(?!`)", read(path)):
        target = path.parent / name if name else path
        assert target.exists(), name
        assert not anchor or anchor in anchors(target), f"{name}#{anchor}"


def test_index_links_to_every_page() -> None:
    linked = {DOCS / target for target in re.findall(r"\]\(([^)#]+\.md)", read(DOCS / "index.md"))}
    assert linked >= set(DOCS.rglob("*.md")) - {DOCS / "index.md"}


def test_manual_needs_no_page_beside_the_code() -> None:
    manual = [ROOT / "README.md", ROOT / "CHANGELOG.md", *DOCS.rglob("*.md")]
    assert [relative(path) for path in manual if re.search(r"keepstep/[\w/]*README\.md", read(path))] == []


@pytest.mark.parametrize("path", PAGES, ids=relative)
def test_prose_has_no_term_that_a_plain_one_has_replaced(path: Path) -> None:
    prose = re.sub(r"(?s)```.*?```|`[^`]*`", "", read(path))
    terms = r"stand-in|waypoint|omission|holder|attachment|trial|allowance|kinds? of rank"
    assert re.findall(rf"(?i)\b(?:{terms})s?\b", prose) == []


def test_readme_is_short() -> None:
    assert (ROOT / "README.md").stat().st_size < 9000


def test_map_of_the_tests_has_every_folder() -> None:
    folders = {path.relative_to(ROOT).parts[1] for path in ROOT.glob("tests/*/**/*.py")}
    assert set(re.findall(r"`(\w+)/`", read(ROOT / "tests/README.md"))) == folders


def test_readme_answers_a_newcomers_questions_before_the_quick_start() -> None:
    beginning = read(ROOT / "README.md").partition("## Quick start")[0]
    assert re.findall(r"(?m)^## (.*\?)$", beginning) == [
        "Will it protect my job?",
        "What does a recovery cost?",
        "From which size does it pay?",
    ]


def test_api_page_lists_every_public_name() -> None:
    page = read(DOCS / "reference/python-api.md")
    public = {*keepstep.__all__, *PYTHON_NAMES, *" ".join(PYTHON_NAMES.values()).split()}
    assert [name for name in sorted(public) if not re.search(rf"[`.]{re.escape(name)}\b", page)] == []
