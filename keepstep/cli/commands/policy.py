"""The `keepstep policy` commands."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from keepstep.exit_codes import EXIT_USAGE

app = typer.Typer(add_completion=False, rich_markup_mode=None, no_args_is_help=True)

_File = Annotated[str | None, typer.Option("--policy", metavar="FILE", help="Policy file. [default: the built-in policy]", show_default=False)]  # fmt: skip


@app.callback()
def _policy() -> None:
    """Show, check or test the health policy.

    The policy decides how Keepstep responds to health signals.
    """


@app.command()
def show(policy: _File = None) -> None:
    """Print the policy as TOML, with its rules in order."""
    from keepstep.config.policy_file import write_policy

    typer.echo(write_policy(_load_policy(policy)), nl=False)


@app.command()
def check(file: Annotated[str, typer.Argument(metavar="FILE", help="Policy file to check.")]) -> None:
    """Check a policy file for errors and unreachable rules."""
    from pathlib import Path

    from keepstep.config.policy_file import check_policy, lines_of_rules, read_text
    from keepstep.tools.policy_lint import unreachable_rules

    text = read_text(Path(file))
    policy, errors = check_policy(text)
    for error in errors:
        typer.echo(f"{file}:{error.line}: {error.text}", err=True)
    if policy is None:
        raise typer.Exit(EXIT_USAGE)
    lines = lines_of_rules(text)
    for name, why in unreachable_rules(policy):
        if name in lines:
            typer.echo(f"{file}:{lines[name]}: rule {name!r} is unreachable: {why}", err=True)
    typer.echo(f"{file}: {len(policy.rules)} rules{', dry run' if policy.dry_run else ''}")


@app.command("test")
def replay_signals(
    events: Annotated[str, typer.Argument(metavar="EVENTS.jsonl", help="Recorded signals, one JSON object per line.")],
    policy: _File = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per decision.", show_default=False)] = False,
) -> None:  # fmt: skip
    """Replay recorded signals and show the policy's decisions."""
    import json
    from pathlib import Path

    from keepstep.core.policy.replay import replay
    from keepstep.tools.policy_signals import read_signals

    count = 0
    for at_s, decision in replay(_load_policy(policy), read_signals(Path(events))):
        count += 1
        if as_json:
            typer.echo(json.dumps({"at_s": at_s, **decision.body()}))
            continue
        ranks = ", ".join(map(str, decision.ranks))
        what = decision.action.value + (f" rank {ranks}" if ranks else "")
        prefix = f"no {what}, because {decision.refused}; " if decision.refused else f"{what}; "
        typer.echo(f"{at_s:10.1f} s  {prefix}{decision.reason}")
    if not as_json and not count:
        typer.echo("the policy would take no action")


def _load_policy(file: str | None) -> Any:
    from pathlib import Path

    from keepstep.config.policy_file import read_policy
    from keepstep.core.policy.rules import Policy

    return Policy() if file is None else read_policy(Path(file))
