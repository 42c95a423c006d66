"""The functions that commands print with. They make control characters visible."""

from __future__ import annotations

import json
from typing import Any

import click

from keepstep.escaping import for_log, for_script_output, for_terminal


def echo(*lines: object, err: bool = False) -> None:
    """Print each argument as exactly one line, on stderr if `err` is set."""
    for line in lines:
        click.echo(for_terminal(str(line)), err=err)


def echo_document(text: str, *, err: bool = False) -> None:
    """Print a document, such as Markdown, HTML or TOML, with its line breaks and tabs.

    The code that builds the document must escape the values in it for that format.
    """
    click.echo(for_terminal(text, keep="\n\t"), err=err, nl=not text.endswith("\n"))


def echo_json(value: Any, *, indent: int | None = 2) -> None:
    """Print a value as JSON. The output is ASCII, and a parser gets the original text back."""
    click.echo(json.dumps(value, indent=indent))


def echo_script_output(line: str) -> None:
    """Print a recorded line of a script's output, with its colours if stdout is a terminal."""
    click.echo(for_script_output(line))


def warn(message: str) -> None:
    """Print one line to stderr, prefixed with the program name."""
    echo(f"keepstep: {message}", err=True)


def warn_with_details(message: str) -> None:
    """Like `warn`, for a message whose further lines quote a traceback or a program's output."""
    for line in for_log(message):
        click.echo(f"keepstep: {line}", err=True)
