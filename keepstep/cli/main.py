"""The `keepstep` command: loads the requested subcommand and turns errors into one line and an exit code.

Each module of `keepstep.cli.commands` defines a function named after it or, if it has subcommands, a
`typer.Typer` named `app`. Slow imports belong inside the functions, so that `--help` is fast and never
loads torch.
"""

from __future__ import annotations

import functools
import importlib
import io
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

import typer
from typer.core import TyperGroup
from typer.main import get_command as build_command

from keepstep import __version__
from keepstep.cli.numeric_options import use_shared_parsers
from keepstep.cli.output import echo, echo_document, warn, warn_with_details
from keepstep.errors import InvariantError, KeepstepError, UsageError
from keepstep.exit_codes import EXIT_FAILED, EXIT_INTERNAL, EXIT_INTERRUPTED, EXIT_USAGE

COMMAND_GROUPS = {
    "Launch Commands": ("run", "submit", "controller", "agent", "monitor"),
    "Inspection Commands": (
        "status",
        "dashboard",
        "logs",
        "incidents",
        "report",
        "replicas",
        "health",
        "net",
    ),
    "Management Commands": ("migrate", "drain", "undrain", "fill", "policy", "checkpoint"),
    "Verification Commands": ("demo", "doctor", "prove"),
    "Analysis Commands": ("cost", "simulate", "guarantee"),
}
COMMANDS = tuple(name for names in COMMAND_GROUPS.values() for name in names)


_STYLE: Any = {"add_completion": False, "rich_markup_mode": None, "pretty_exceptions_enable": False}


class _LazyGroup(TyperGroup):
    """Imports a command's module only when that command is requested."""

    def list_commands(self, ctx: Any) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        return command_of(cmd_name) if cmd_name in self.list_commands(ctx) else None

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, COMMANDS))
        for heading, names in COMMAND_GROUPS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), command_of(name).short_help) for name in names])


@functools.cache  # building the flags takes Typer as long as the rest of a short command
def command_of(name: str) -> Any:
    module = importlib.import_module(f"keepstep.cli.commands.{name}")
    if hasattr(module, "app"):
        command = build_command(module.app)
    else:
        single = typer.Typer(**_STYLE)
        single.command(**getattr(module, "COMMAND", {}))(getattr(module, name))
        command = build_command(single)
    command.name = name
    for one in (command, *getattr(command, "commands", {}).values()):
        one.short_help = (one.help or "").partition("\n")[0]  # otherwise Typer truncates it to fit the line
        use_shared_parsers(one)
    return command


app = typer.Typer(
    cls=_LazyGroup,
    **_STYLE,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)


def _show_version(asked: bool) -> None:
    if asked:
        from keepstep.wire.messages import PROTOCOL_VERSION

        echo(f"keepstep {__version__} (protocol {PROTOCOL_VERSION})")
        raise typer.Exit


@app.callback()
def _root(
    version: bool = typer.Option(
        False, "--version", help="Show the version and exit.", is_eager=True, callback=_show_version
    ),
) -> None:
    """Keep a distributed PyTorch job running through hardware failures.

    Run `keepstep COMMAND --help` for the options of a command.
    """
    from keepstep.config.variables import variable_warnings

    for warning in variable_warnings(os.environ):
        warn(f"warning: {warning}")


def main() -> NoReturn:
    """Run the command in sys.argv and exit with its code."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")  # do not fail on characters that the terminal cannot encode
    raise SystemExit(run(sys.argv[1:]))


def run(arguments: Sequence[str]) -> int:
    """Run one command and return its exit code. Bad input prints a one-line message and returns 2."""
    try:
        code = build_command(app).main(
            args=list(arguments) or ["--help"], prog_name="keepstep", standalone_mode=False
        )
        return code if isinstance(code, int) else 0
    except UsageError as error:
        return _fail(str(error), EXIT_USAGE)
    except InvariantError as error:
        warn_with_details(f"this is a bug in Keepstep, please report it: {error}")
        return EXIT_INTERNAL
    except KeepstepError as error:
        warn_with_details(str(error))  # may quote a job's output
        return EXIT_FAILED
    except (KeyboardInterrupt, typer.Abort):
        return _fail("interrupted", EXIT_INTERRUPTED)
    except PermissionError as error:
        if not isinstance(error.filename, str):
            raise
        from keepstep.ledger.rundir import AccessDeniedError

        return _fail(str(AccessDeniedError(Path(error.filename))), EXIT_USAGE)
    except Exception as error:
        # Typer's usage errors (unknown flag, missing value) have only this method in common.
        if not hasattr(error, "format_message"):
            raise
        text = str(error.format_message())
        if text.startswith("Usage:"):  # a subcommand is missing, so the message is the help page
            echo_document(text, err=True)
            return EXIT_USAGE
        asked = getattr(error, "ctx", None)
        more = f": see {asked.command_path} --help" if asked is not None else ""
        return _fail(" ".join(text.split()).rstrip(".") + more, EXIT_USAGE)


def _fail(message: str, code: int) -> int:
    warn(message)
    return code


if __name__ == "__main__":
    main()
