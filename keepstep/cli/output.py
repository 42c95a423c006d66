"""Output helpers shared by the commands."""

from __future__ import annotations

import typer


def warn(message: str) -> None:
    """Print a message to stderr, prefixed with the program name."""
    typer.echo(f"keepstep: {message}", err=True)
