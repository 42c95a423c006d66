"""Format an incident: its summary, a timeline, which ranks waited, and where the diagnostics are.

The output is plain text, used both on the terminal and as the summary of a bundle.
"""

from __future__ import annotations

import datetime
import json
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from keepstep.core.detection.blame import BEFORE_FAILURE
from keepstep.core.process_status import describe_status
from keepstep.core.repeated_step import describe_comparison
from keepstep.core.state.incident import (
    RECOVERED,
    RECOVERY_FAILED,
    RESTORE_FAILURES,
    announced_after_s,
)
from keepstep.core.state.incident_text import (
    describe_resolution,
    format_outcome,
    has_recovery_failed,
    incident_title,
    plain_reason,
    skipped_action,
)
from keepstep.core.text import counted, size, span
from keepstep.escaping import for_terminal
from keepstep.ledger.incidents import labeled_phases, resumed_inexactly

AXIS_WIDTH = 48
MAX_RANK_STATES = 24
# The suggested action for a closed incident, by its resolution.
_ACTIONS = {
    "rebuilt": "none for training; check with `keepstep status` that a spare is left for the next failure",
    "same_map": "no worker died; if this recurs, measure the links between the nodes with `keepstep doctor --run "
    "DIR`",
    "restarted_in_setup": "none: only the startup was repeated",
    "degraded": "repair or replace the node: the job grows again when one joins",
    "grown": "none",
    "rollback": "use `keepstep replicas` to find state that has too few copies, or all of them on one node",
    "unresolved": "the job has exited: restart it from its latest checkpoint",
    "after_training": "the code after the training loop may not have run: rerun it from the latest complete checkpoint",
    "observed": (
        "restart the job if it has exited; without `--mode observe`, Keepstep takes the action "
        'under "not done"'
    ),
    "unprotected": 'fix the cause (see docs/operations.md, "Alert: protection off"), then restart the job',
}


def format_summary(incident: Mapping[str, Any], now_s: float | None = None) -> list[str]:
    """Summarize an incident in two lines: its time and reason, then its outcome. `now_s` is Unix time."""
    when, number = _clock(incident), f"{incident['number']:>3}"
    if when:
        when += f" ({span((time.time() if now_s is None else now_s) - incident['time_s'])} ago)"
    return [f"{number}  {when}  {incident_title(incident)}", f"{'':>3}  {format_outcome(incident)}"]


def format_incident(
    incident: Mapping[str, Any], redact: Callable[[str], str] = str, *, is_verbose: bool = True
) -> str:
    """Describe an incident, as plain text with visible control characters.

    Args:
        redact: Sees each line before it is escaped, because escaping would disguise a secret with a line break.
        is_verbose: Whether to add how the recovery was planned and checked, and each rank's timeline.
    """
    lines = [f"incident {incident['number']}: {incident_title(incident)}", ""]
    evidence = incident.get("evidence") or {}
    facts = {
        "when": _clock(incident),
        "failed": "; ".join(
            f"rank {victim['rank']} (worker {victim['worker']} on {victim['node']})"
            + (f": {plain_reason(victim['reason'])}" if victim["reason"] != incident.get("reason") else "")
            for victim in incident.get("victims", ())
        ),
        "blame": _blame(incident) if is_verbose else blame_finding(incident),
        "not done": skipped_action(incident),
        "outcome": describe_resolution(incident) if skipped_action(incident) else format_outcome(incident),
        "because": evidence.get(RECOVERY_FAILED),
        "inexact": incident.get("inexact_reason"),
        "unverified": _unverified_reason(incident),
        "inputs": "; ".join(incident.get("changed_inputs", ())),
        "restarted": _restarted_in_place(incident),
        "restore": "; ".join(failure["reason"] for failure in evidence.get(RESTORE_FAILURES, ())),
        "copied": _copied(incident),
        "to do": _suggested_action(incident),
    }
    if is_verbose:
        facts |= {
            "cause": "planned migration" if _is_migration(incident) else incident.get("cause"),
            "reason": incident.get("reason"),
            "decision": _decision(incident),
            "plan": _recovery_plan(incident),
            "compared": describe_comparison(incident["comparison"]) if "comparison" in incident else "",
            "assumed": _assumed_constant(incident),
        }
    lines += [f"  {name:<11} {value}" for name, value in facts.items() if value not in (None, "")]
    lines += _migrations(evidence.get("moves") or (), incident)
    lines += timeline(incident)
    if is_verbose:
        lines += _members(incident)
    lines += _rank_states(incident)
    lines += _files(incident)
    lines += _observations({worker: facts for worker, facts in evidence.items() if worker.isdigit()})
    return "\n".join(for_terminal(redact(line), keep="\t") for line in lines)


# ---- the timeline -------------------------------------------------------------------------------


def timeline(incident: Mapping[str, Any]) -> list[str]:
    """Draw each phase between the first sign of failure and resumption."""
    phases = labeled_phases(incident)
    whole = sum(value for _, value in phases)
    head = f"  {'phase':<11} {'seconds':>10}"
    if whole:
        end = f"{whole:.3f} s"
        head += f"  0{end:>{AXIS_WIDTH - 1}}"
    lines, at = ["", head], 0.0
    for name, value in phases:
        lines.append(f"  {name:<13}{value:>9.4f}  {_bar(at, value, whole)}".rstrip())
        at += value
    lines.append(f"  {'total':<11} {_seconds(incident.get('total_s')):>10}")
    return lines


def _bar(start: float, length: float, whole: float, fill: str = "█") -> str:
    """Draw a bar from `start`. A phase too short to be visible is drawn as a thin mark."""
    if not whole or not length:
        return ""
    first = min(AXIS_WIDTH - 1, round(AXIS_WIDTH * start / whole))
    last = min(AXIS_WIDTH, round(AXIS_WIDTH * (start + length) / whole))
    return " " * first + (fill * (last - first) or "▏")


def _members(incident: Mapping[str, Any]) -> list[str]:
    """Draw the phases of the slowest ranks, on the axis of `timeline`."""
    whole = sum(value for _, value in labeled_phases(incident))
    members: Sequence[Mapping[str, Any]] = incident.get("members") or []
    if not members or not whole:
        return []
    announced = incident["phases_s"].get("detect", 0.0) + announced_after_s(incident)
    title = "each rank" if len(members) < 16 else "the slowest ranks"
    lines = [
        "",
        f"  {title}, since the new generation was announced",
        "  (. finish the step or build the model, c connect, v vote, t transfer, - until the first new step)",
    ]
    for member in sorted(members, key=lambda one: (one.get("rank") is None, one.get("rank"), one["worker"])):
        resumed, parts = float(member.get("resumed_s") or 0.0), member_parts(member)
        begun, done = (parts[0][1], parts[-1][2]) if parts else (resumed, resumed)
        drawn = ""
        for name, start, end in [(".", 0.0, begun), *parts, ("-", done, resumed)]:
            start = max(0.0, start)
            bar = _bar(announced + start, max(0.0, end - start), whole, name[0]).replace("▏", name[0])
            drawn = _overlay(drawn, bar)
        # A member without a rank was a migration source, and took part only until the switch.
        left = member.get("rank") is None
        who = f"worker {member['worker']}" if left else f"rank {member['rank']}"
        lines.append(f"  {who:<11} {'left' if left else f'{resumed:.4f}':>10}  {drawn}".rstrip())
    return lines


def member_parts(member: Mapping[str, Any]) -> list[tuple[str, float, float]]:
    """Return a member's phases as (name, start, end), in seconds since the announcement.

    Empty phases are omitted. Older ledgers have no timestamps, so their phases are placed back to back.
    """
    connect_s, vote_s, transfer_s = (
        float(member.get(name) or 0.0) for name in ("connect_s", "vote_s", "transfer_s")
    )
    voted_s = float(member.get("voted_s", connect_s + vote_s))
    received_s = float(member.get("received_s", voted_s + transfer_s))
    if transfer_s:
        # A node may report its workers' votes in one batch, after one of them has received its state.
        voted_s = min(voted_s, received_s - transfer_s)
    parts = [
        ("connect", voted_s - vote_s - connect_s, voted_s - vote_s),
        ("vote", voted_s - vote_s, voted_s),
        ("transfer", received_s - transfer_s, received_s),
    ]
    return [part for part in parts if part[2] > part[1]]


def _overlay(below: str, above: str) -> str:
    """Overlay two lines of text. Where both have a character, the one already drawn in `below` stays."""
    width = max(len(below), len(above))
    pairs = zip(below.ljust(width), above.ljust(width), strict=True)
    return "".join(mark if mark != " " else other for mark, other in pairs)


def _migrations(moves: Sequence[Mapping[str, Any]], incident: Mapping[str, Any]) -> list[str]:
    """List each migration with its reason and the work done before the switch."""
    lines = ["", "  migrated while training continued"] if moves else []
    for move in moves:
        lines.append(
            f"    rank {move['rank']}: worker {move['source']} -> {move['target']}: {move['reason']}"
        )
        ahead = []
        if move.get("copied_bytes"):
            ahead.append(f"{size(move['copied_bytes'])} pre-copied in {_seconds(move.get('copy_s'))}")
        if move.get("asked_s") is not None and incident.get("opened_s") is not None:
            ahead.append(f"{_seconds(incident['opened_s'] - move['asked_s'])} from the request to the switch")
        lines += [f"      {', '.join(ahead)}"] if ahead else []
    return lines


# ---- diagnostics --------------------------------------------------------------------------------


def _rank_states(incident: Mapping[str, Any]) -> list[str]:
    """List the state of each rank when the generation ended: dead ranks first, then by time waited."""
    states: Sequence[Mapping[str, Any]] = (incident.get("gathered") or {}).get("stands") or []
    if not states:
        return []
    # An agent may have been queried before it saw its worker exit.
    ends = {
        victim["worker"]: describe_status(victim["status"])
        for victim in incident.get("victims", ())
        if victim.get("status") is not None
    }
    lines = ["", "  what each rank was doing"]
    for state in states[:MAX_RANK_STATES]:
        doing = f"step {state['step']}, phase {str(state['phase']).lower()}"
        if not state["alive"]:
            doing += f", dead ({state.get('ended') or ends.get(state['worker'], 'cause unknown')})"
        elif state.get("state") == "T":
            doing += ", stopped"
        elif state["waited_s"]:
            doing += f", waited {state['waited_s']:.3f} s"
            if "corrected_taken_s" in state:
                since = datetime.datetime.fromtimestamp(state["corrected_taken_s"] - state["waited_s"])
                doing += f" since {since.time().isoformat('milliseconds')}"
        where = f", in {state['at']}" if state.get("at") else ""
        lines.append(
            f"    rank {state['rank']:<4} worker {state['worker']:<4} on {state['node']}: {doing}{where}"
        )
    if len(states) > MAX_RANK_STATES:
        lines.append(f"    ... and {len(states) - MAX_RANK_STATES} more (--json lists them all)")
    return lines + [f"    ({note})" for note in incident.get("clock_notes", ())]


def _observations(evidence: Mapping[str, Any]) -> list[str]:
    """List what the agents reported about each suspect worker before the decision."""
    lines: list[str] = []
    for worker, facts in evidence.items():
        lines += ["", f"  observations of worker {worker} before the decision"]
        for name, value in facts.items() if isinstance(facts, Mapping) else [("report", facts)]:
            if isinstance(value, list):
                lines += [f"    {name}:", *(f"      {line}" for line in value)]
            else:
                text = value if isinstance(value, str) else json.dumps(value)
                lines.append(f"    {name}: {text}")
    return lines


def _files(incident: Mapping[str, Any]) -> list[str]:
    nodes: Sequence[Mapping[str, Any]] = (incident.get("gathered") or {}).get("nodes") or []
    if not nodes:
        return []
    lines = [
        "",
        "  diagnostics (in each node's run directory; collect them with `keepstep incidents bundle`)",
    ]
    asked = [node for node in nodes if len(node) > 1]
    for node in asked:
        if "error" in node:
            lines.append(f"    {node['node']}: none ({node['error']})")
            continue
        lines.append(f"    {node['node']}: {node['folder']}/")
        lines += [f"    {'':>{len(node['node'])}}  {folder}/" for folder in node.get("workers") or ()]
        lines += [f"      kernel: {line}" for line in (node.get("notable") or ())[-5:]]
    if len(asked) < len(nodes):
        lines.append(f"    and on {len(nodes) - len(asked)} nodes that were not asked for a summary")
    return lines


# ---- summary fields -----------------------------------------------------------------------------


def blame_finding(incident: Mapping[str, Any]) -> str:
    """Describe which rank the others waited for, unless that only repeats which ranks have failed."""
    text = _blame(incident)
    blame = incident.get("blame") or {}
    # For a suspect, the collective that it has missed is the evidence.
    failed = {victim["rank"] for victim in incident.get("victims", ()) if victim.get("cause") != "suspicion"}
    names_failed = blame.get("kind") in ("failure", "outsider") and failed.issuperset(blame.get("ranks", ()))
    return "" if failed and names_failed and BEFORE_FAILURE not in text else text


def _blame(incident: Mapping[str, Any]) -> str:
    """Describe which rank was missing from the collective. "None" is shown only if there are no victims."""
    blame = incident.get("blame") or {}
    return "" if blame.get("kind") == "nobody" and incident.get("victims") else str(blame.get("text", ""))


def _decision(incident: Mapping[str, Any]) -> str:
    replaced = incident.get("replacements") or {}
    generations = incident.get("generations") or []
    if not generations:
        return "none yet" if incident["state"] == "open" else "none"
    who = (
        ", ".join(f"rank {rank} to worker {worker}" for rank, worker in replaced.items())
        or "the same workers"
    )
    return f"generation {generations[-1]}: {who}"


def _unverified_reason(incident: Mapping[str, Any]) -> str | None:
    """Return why a recovery is not known to be exact. That is of no interest if there was no recovery."""
    recovered = incident["state"] == "open" or incident.get("resolution") in RECOVERED
    return (str(incident.get("unverified", "")) or None) if recovered else None


def _assumed_constant(incident: Mapping[str, Any]) -> str:
    names = ", ".join(incident.get("assumed_constant", ()))
    return f"constant since they were last checked: {names}" if names else ""


def _restarted_in_place(incident: Mapping[str, Any]) -> str:
    ranks = sorted(set(incident.get("restarted_in_place", ())))
    return ", ".join(f"rank {rank}" for rank in ranks) + (" in place, from the snapshot" if ranks else "")


def _suggested_action(incident: Mapping[str, Any]) -> str:
    """Return the suggested action for the on-call engineer. The runbook has the details."""
    if incident["state"] == "open":
        return 'check again in a minute; if it is still open, see docs/operations.md, "Alert: incident open"'
    if has_recovery_failed(incident):
        return 'fix the cause under "because", then restart the job'
    if incident.get("cause") == "rehearsal" and incident.get("resolution") == "rebuilt":
        return 'docs/operations.md, "Alert: inexact"' if resumed_inexactly(incident) else "none"
    if incident.get("comparison", {}).get("result") == "different":
        return 'look for state that no snapshot holds; docs/guides/verification.md, "Repeated steps"'
    words = _ACTIONS.get(str(incident.get("resolution")), "")
    return f'{words}; docs/operations.md, "Alert: inexact"' if resumed_inexactly(incident) else words


def _copied(incident: Mapping[str, Any]) -> str:
    count = incident.get("transfer_bytes") or 0
    return f"{size(count)} of state{' at the switch' if _is_migration(incident) else ''}" if count else ""


def _recovery_plan(incident: Mapping[str, Any]) -> str | None:
    """Describe the recovery plan, or for a migration without failures, the step of the switch."""
    if incident.get("resolution") == "moved" and incident.get("target") is not None:
        return f"all ranks switched after {counted(incident['target'], 'committed step')}"
    verdict: str | None = incident.get("verdict")
    return verdict


def _is_migration(incident: Mapping[str, Any]) -> bool:
    """Return whether the incident is a planned migration in which no worker died."""
    return incident.get("cause") == "migration" and not incident.get("victims")


def _clock(incident: Mapping[str, Any]) -> str:
    when = incident.get("time_s")
    return "" if when is None else time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(when))


def _seconds(value: float | None) -> str:
    return "-" if value is None else f"{value:.3f} s"
