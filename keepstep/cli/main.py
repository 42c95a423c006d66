"""The `keepstep` command: loads the requested subcommand and turns errors into one line and an exit code.

Each module of `keepstep.cli.commands` defines a command named after it, with `keepstep.cli.declaration`.
Slow imports belong inside the functions, so that `--help` is fast and never loads torch.
"""

from __future__ import annotations

import importlib
import io
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, NoReturn

import click

from keepstep import __version__
from keepstep.cli.declaration import CommandExit, Option, command
from keepstep.cli.output import echo, warn, warn_with_details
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
    "Verification Commands": ("demo", "doctor", "prove", "rehearse", "kill"),
    "Analysis Commands": ("cost", "simulate", "guarantee"),
}
COMMANDS = tuple(name for names in COMMAND_GROUPS.values() for name in names)


class _LazyGroup(click.Group):
    """Imports a command's module only when that command is requested."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> Any:
        return command_of(cmd_name) if cmd_name in self.list_commands(ctx) else None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        for heading, names in COMMAND_GROUPS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), command_of(name).short_help) for name in names])

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            # Ctrl-C is the usual way to end `logs --follow`, for example, so it needs no message.
            raise CommandExit(EXIT_INTERRUPTED) from None


def command_of(name: str) -> Any:
    """Import and return one of `COMMANDS`."""
    return getattr(importlib.import_module(f"keepstep.cli.commands.{name}"), name)


def _show_version(ctx: click.Context, parameter: click.Parameter, asked: bool) -> None:
    if asked:
        from keepstep.wire.messages import PROTOCOL_VERSION

        echo(f"keepstep {__version__} (protocol {PROTOCOL_VERSION})")
        ctx.exit()


@command(
    name="keepstep",
    cls=_LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
def app(
    version: Annotated[
        bool, Option(help="Show the version and exit.", is_eager=True, callback=_show_version)
    ] = False,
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
        code = app.main(args=list(arguments) or ["--help"], prog_name="keepstep", standalone_mode=False)
        return code if isinstance(code, int) else 0
    except CommandExit as ended:
        return ended.code
    except UsageError as error:
        return _fail(str(error), EXIT_USAGE)
    except InvariantError as error:
        warn_with_details(f"this is a bug in Keepstep, please report it: {error}")
        return EXIT_INTERNAL
    except KeepstepError as error:
        warn_with_details(str(error))  # may quote a job's output
        return EXIT_FAILED
    except (KeyboardInterrupt, click.Abort):
        return _fail("interrupted", EXIT_INTERRUPTED)
    except PermissionError as error:
        if not isinstance(error.filename, str):
            raise
        from keepstep.ledger.rundir import AccessDeniedError

        return _fail(str(AccessDeniedError(Path(error.filename))), EXIT_USAGE)
    except click.UsageError as error:
        return _fail(_usage_message(error), EXIT_USAGE)


def _usage_message(error: click.UsageError) -> str:
    """Return one line that names the mistake and the help page."""
    text = error.format_message()
    if isinstance(error, click.NoSuchOption):  # click's wording differs between its versions
        text = f"No such option: {error.option_name}"
        if error.possibilities:
            text += f" (Possible options: {', '.join(sorted(error.possibilities))})"
    more = f": see {error.ctx.command_path} --help" if error.ctx is not None else ""
    return " ".join(text.split()).rstrip(".") + more


def _fail(message: str, code: int) -> int:
    warn(message)
    return code


if __name__ == "__main__":
    main()
