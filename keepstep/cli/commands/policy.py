"""The `keepstep policy` commands."""

from __future__ import annotations

from typing import Annotated, Any

from keepstep.cli.declaration import Argument, CliGroup, CommandExit, Option, command
from keepstep.cli.output import echo, echo_document, echo_json
from keepstep.exit_codes import EXIT_USAGE

_File = Annotated[str | None, Option("--policy", metavar="FILE", help="Policy file. [default: the built-in policy]")]  # fmt: skip


@command(cls=CliGroup)
def policy() -> None:
    """Show, check or test the health policy.

    The policy decides how Keepstep responds to health signals.
    """


@command(policy)
def show(policy: _File = None) -> None:
    """Print the policy as TOML, with its rules in order."""
    from keepstep.config.policy_file import write_policy

    echo_document(write_policy(_load_policy(policy)))


@command(policy)
def check(file: Annotated[str, Argument(metavar="FILE", help="Policy file to check.")]) -> None:
    """Check a policy file for errors and unreachable rules."""
    from pathlib import Path

    from keepstep.config.policy_file import check_policy, read_text
    from keepstep.launcher.policy_lint import policy_warnings

    policy, errors = check_policy(read_text(Path(file)), file)
    for error in errors:
        echo(f"{file}:{error.line}: {error.text}", err=True)
    if policy is None:
        raise CommandExit(EXIT_USAGE)
    echo(*policy_warnings(policy), err=True)
    echo(f"{file}: {len(policy.rules)} rules{', dry run' if policy.dry_run else ''}")


@command(policy, name="test")
def replay_signals(
    events: Annotated[str, Argument(metavar="EVENTS.jsonl", help="Recorded signals, one JSON object per line.")],
    policy: _File = None,
    as_json: Annotated[bool, Option("--json", help="Print one JSON object per decision.")] = False,
) -> None:  # fmt: skip
    """Replay recorded signals and show the policy's decisions."""
    from pathlib import Path

    from keepstep.client.views.progress_bar import progress_bar
    from keepstep.core.policy.replay import replay
    from keepstep.tools.policy_signals import Recording

    loaded, recording = _load_policy(policy), Recording(Path(events))
    # Print afterwards, so that a bad line leaves no partial result and the progress bar stays intact.
    with progress_bar("Replaying signals", len(recording)) as advance:
        decisions = list(replay(loaded, recording, advance))
    for at_s, decision in decisions:
        if as_json:
            echo_json({"at_s": at_s, **decision.body()}, indent=None)
            continue
        ranks = ", ".join(map(str, decision.ranks))
        what = decision.action.value + (f" rank {ranks}" if ranks else "")
        prefix = f"no {what}, because {decision.refused}; " if decision.refused else f"{what}; "
        echo(f"{at_s:10.1f} s  {prefix}{decision.reason}")
    if not as_json and not decisions:
        echo("the policy would take no action")


def _load_policy(file: str | None) -> Any:
    from pathlib import Path

    from keepstep.config.policy_file import read_policy
    from keepstep.core.policy.rules import Policy
    from keepstep.launcher.policy_lint import policy_warnings

    if file is None:
        return Policy()
    policy = read_policy(Path(file))
    echo(*policy_warnings(policy), err=True)
    return policy
