"""The `--help` pages are complete, and the launch commands follow `SETTINGS`."""

from __future__ import annotations

import pkgutil
import re
import subprocess
import sys

import pytest

from keepstep.cli import commands
from keepstep.cli.main import COMMAND_GROUPS, COMMANDS, command_of, run
from keepstep.config.settings import ALL_COMMANDS, SETTINGS


def help_text(capsys: pytest.CaptureFixture[str], *command: str) -> str:
    """Return a help page without whitespace, so that line wrapping does not matter."""
    assert run([*command, "--help"]) == 0
    return squeezed(capsys.readouterr().out)


def squeezed(text: str) -> str:
    return "".join(text.split())


def test_every_command_module_is_in_exactly_one_group() -> None:
    assert sorted(COMMANDS) == sorted(module.name for module in pkgutil.iter_modules(commands.__path__))


@pytest.mark.parametrize("columns", ["50", "80"])
def test_root_help_lists_whole_summaries_under_headings(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, columns: str
) -> None:
    monkeypatch.setenv("COLUMNS", columns)
    page = help_text(capsys)
    for heading, names in COMMAND_GROUPS.items():
        rows = [name + command_of(name).help.partition("\n\n")[0] for name in names]
        assert all(row.endswith(".") for row in rows)
        assert squeezed(f"{heading}:{''.join(rows)}") in page


@pytest.mark.parametrize("name", ["incidents", "health", "fill", "policy", "guarantee"])
def test_subcommand_summaries_are_not_truncated(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setenv("COLUMNS", "50")
    page = help_text(capsys, name)
    for child, command in command_of(name).commands.items():
        assert squeezed(child + command.help.partition("\n\n")[0]) in page


@pytest.mark.parametrize("name", ALL_COMMANDS)
def test_launch_help_shows_each_setting_with_its_default(
    capsys: pytest.CaptureFixture[str], name: str
) -> None:
    page = help_text(capsys, name)
    for setting in SETTINGS:
        row = f"--{setting.name} {setting.metavar} {setting.description}"
        if setting.metavar and setting.default_help:
            row += f"[default: {setting.default_help}]"
        assert setting.description
        assert (squeezed(row) in page) == (name in setting.commands), setting.name


def test_root_help_does_not_import_slow_modules() -> None:
    slow = ["asyncio", "keepstep.core.events", "keepstep.wire.messages", "rich.console", "sqlite3"]
    code = f"import sys; from keepstep.cli.main import run; run([]); sys.exit(sorted({{*{slow}}} & {{*sys.modules}}) or 0)"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stderr


def test_run_help_starts_with_three_examples_and_ten_options(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["run", "--help"]) == 0
    start = capsys.readouterr().out.partition("\nGeneral:")[0].replace("\\\n", "")
    examples = re.findall(r"^ +keepstep run (.*)", start, re.MULTILINE)
    options = re.findall(r"^  (--[\w-]+)", start, re.MULTILINE)
    assert (len(examples), len(options)) == (3, 10)
    assert set(re.findall(r"--[\w-]+", " ".join(examples))) <= set(options)
