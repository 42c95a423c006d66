"""The `keepstep` command: finds the file of the command asked for, turns errors into one line and a code.

Each command is a file of this folder that offers a function of the file's name (or, with subcommands, a
typer.Typer called `app`) and imports what is heavy inside its functions. Nothing here, nor in any of them, imports torch before a command runs.
"""

from __future__ import annotations

import functools
import importlib
import io
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

import typer
from typer.core import TyperGroup
from typer.main import get_command as build_command

from keepstep import __version__
from keepstep.errors import InvariantError, KeepstepError, UsageError
from keepstep.exit_codes import EXIT_FAILED, EXIT_INTERNAL, EXIT_INTERRUPTED, EXIT_USAGE

COMMANDS = (
    "run",
    "controller",
    "agent",
    "status",
    "incidents",
    "report",
    "logs",
    "replicas",
    "migrate",
    "drain",
    "undrain",
    "policy",
    "health",
    "fill",
    "cost",
    "simulate",
    "doctor",
    "prove",
    "guarantee",
    "demo",
)


_STYLE: Any = {"add_completion": False, "rich_markup_mode": None, "pretty_exceptions_enable": False}


class _LazyGroup(TyperGroup):
    """Loads a command's file when that command is asked for."""

    def list_commands(self, ctx: Any) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        return command_of(cmd_name) if cmd_name in self.list_commands(ctx) else None


@functools.cache  # a command's flags take typer as long to build as all the rest of a short command
def command_of(name: str) -> Any:
    module = importlib.import_module(f"keepstep.cli.commands.{name}")
    if hasattr(module, "app"):
        command = build_command(module.app)
    else:
        single = typer.Typer(**_STYLE)
        single.command(**getattr(module, "COMMAND", {}))(getattr(module, name))
        command = build_command(single)
    command.name = name
    return command


app = typer.Typer(
    cls=_LazyGroup,
    **_STYLE,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)


def _show_version(asked: bool) -> None:
    if asked:
        from keepstep.wire.messages import PROTOCOL_VERSION

        typer.echo(f"keepstep {__version__} (protocol {PROTOCOL_VERSION})")
        raise typer.Exit


@app.callback()
def _root(
    version: bool = typer.Option(
        False, "--version", help="Show the version and exit.", is_eager=True, callback=_show_version
    ),
) -> None:
    """Keep a distributed PyTorch job running through hardware failures."""


def main() -> NoReturn:
    """The entry point: run the command of sys.argv and exit with its code."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")  # a terminal that cannot show a sign shows the rest
    raise SystemExit(run(sys.argv[1:]))


def run(arguments: Sequence[str]) -> int:
    """Run one command. Returns the exit code: 2 for bad input, always with one line that says what to do."""
    try:
        code = build_command(app).main(
            args=list(arguments) or ["--help"], prog_name="keepstep", standalone_mode=False
        )
        return code if isinstance(code, int) else 0
    except UsageError as error:
        return _fail(str(error), EXIT_USAGE)
    except InvariantError as error:
        return _fail(f"this is a bug of Keepstep, please report it: {error}", EXIT_INTERNAL)
    except KeepstepError as error:
        return _fail(str(error), EXIT_FAILED)
    except (KeyboardInterrupt, typer.Abort):
        return _fail("interrupted", EXIT_INTERRUPTED)
    except PermissionError as error:
        if not isinstance(error.filename, str):
            raise
        from keepstep.ledger.rundir import NotForYou

        return _fail(str(NotForYou(Path(error.filename))), EXIT_USAGE)
    except Exception as error:
        # typer's own complaints (unknown flag, missing value) share only this method.
        if not hasattr(error, "format_message"):
            raise
        said = str(error.format_message())
        if said.startswith("Usage:"):  # a command that wants a subcommand: its help is the answer
            print(said, file=sys.stderr)
            return EXIT_USAGE
        asked = getattr(error, "ctx", None)
        more = f": see {asked.command_path} --help" if asked is not None else ""
        return _fail(" ".join(said.split()).rstrip(".") + more, EXIT_USAGE)


def _fail(message: str, code: int) -> int:
    print(f"keepstep: {message}", file=sys.stderr)
    return code


if __name__ == "__main__":
    main()
