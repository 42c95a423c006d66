"""What `keepstep run` shows while the job runs: the rank table, the incident as it unfolds, the last word."""

from __future__ import annotations

import shlex
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from keepstep.client.views.incident import outcome_and_price, span
from keepstep.core.replicas.formatting import counted
from keepstep.ledger.incidents import PHASES

if TYPE_CHECKING:
    from rich.console import RenderableType

MAX_ROWS = 64  # of a larger world only what differs is listed
MAX_AWAY_TOLD = 4
_STATE_STYLES = {
    "playing": "green",
    "hot": "magenta",
    "warm": "yellow",
    "starting": "dim",
    "finished": "cyan",
}


def draw_table(status: Mapping[str, Any] | None) -> RenderableType:
    """The live table for a terminal (see `keepstep.ledger.status`); None before the first picture."""
    from rich.console import Group
    from rich.text import Text

    if status is None:
        return Text("")
    nodes = node_table(status)
    lines = [protection_line(status), incident_line(status["incident"])]
    tables = [rank_table(status), *([nodes] if nodes is not None else [])]
    return Group(*tables, *(Text(line) for line in lines if line))


def rank_table(status: Mapping[str, Any]) -> RenderableType:
    """The job in a line; below it workers by rank, then the spares."""
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    told = {name: status[name] for name in ("step", "generation") if status[name] is not None}
    words = [status["job"], status["state"], *(f"{name} {value}" for name, value in told.items())]
    title = Text("  ".join(words), style="bold")
    if not status["workers"]:
        return title
    table = Table()
    for name, justify in (
        ("rank", "right"),
        ("worker", "right"),
        ("slot", "right"),
        ("pid", "right"),
        ("state", "left"),
        ("step", "right"),
    ):
        table.add_column(name, justify=justify)  # type: ignore[arg-type]
    rows = status["workers"]
    total = len(rows) + status.get("workers_not_shown", 0)
    if total > MAX_ROWS:
        newest = max((row["step"] or 0 for row in rows), default=0)
        odd = [
            row for row in rows if row["state"] not in ("playing", "ended") or (row["step"] or 0) < newest - 1
        ]
        table.caption = f"{total} workers; shown are {min(len(odd), MAX_ROWS)} spares and ranks that differ"
        rows = odd[:MAX_ROWS]
    unplaced = status["generation"] is None  # nobody has a rank yet: most will get one
    for row in rows:
        state = Text(row["state"], style=_STATE_STYLES.get(row["state"], ""))
        rank = str(row["rank"]) if row["rank"] is not None else "-" if unplaced else "spare"
        table.add_row(
            rank,
            str(row["worker"]),
            f"{row['node']}:{row['slot']}",
            str(row.get("pid") or "-"),
            state,
            "-" if row["step"] is None else str(row["step"]),
        )
    return Group(title, table)


def protection_line(status: Mapping[str, Any]) -> str:
    """One line when a failure would not be repaired; else nothing."""
    if status.get("mode") == "observe":
        return "observe: failures are watched and told, nothing is done about them"
    shield = status.get("protection")
    if not shield or shield["on"]:
        return ""
    ranks = ", ".join(map(str, shield["ranks"][:8])) + (", ..." if len(shield["ranks"]) > 8 else "")
    whom = f" for rank {ranks}" if ranks else ""
    return f"protection off{whom}: {shield['reason']}"


def node_table(status: Mapping[str, Any]) -> RenderableType | None:
    """The nodes, where there is more than one or one is not well; else None. Of many those that are not well."""
    from rich.table import Table
    from rich.text import Text

    nodes = status.get("nodes") or []
    troubled = [node for node in nodes if node.get("state") not in (None, "connected")]
    if len(nodes) < 2 and not troubled:
        return None
    shown, table = nodes, Table()
    if len(nodes) > MAX_ROWS:
        shown = troubled[:MAX_ROWS]
        if not shown:
            return Text(f"{len(nodes)} nodes, all connected")
        table.caption = f"{len(nodes)} nodes; shown are {len(shown)} that are not connected"
    for name in ("node", "agent", "ranks", "spares", "slots", "labels"):
        table.add_column(name, justify="right" if name in ("spares", "slots") else "left")
    for node in shown:
        state = str(node.get("state") or "connected")
        if node.get("silent_s"):
            state += f", silent for {node['silent_s']:.1f} s"
        labels = ", ".join(f"{name}={value}" for name, value in node.get("labels", {}).items())
        table.add_row(
            str(node["node"]),
            Text(state, style="" if node in troubled else "green"),
            _shortened(node["ranks"]),
            "-" if status["generation"] is None else str(node["spares"]),
            str(node.get("slots") or "-"),
            labels,
        )
    return table


def _shortened(ranks: Sequence[int]) -> str:
    """Ranks as ranges: "0-7, 12"."""
    parts: list[list[int]] = []
    for rank in sorted(ranks):
        if parts and rank == parts[-1][1] + 1:
            parts[-1][1] = rank
        else:
            parts.append([rank, rank])
    return ", ".join(str(a) if a == b else f"{a}-{b}" for a, b in parts)


def standing_lines(status: Mapping[str, Any]) -> list[str]:
    """What stands beside the tables: protection, spares, records; only what there is to say."""
    lines = []
    if off := protection_line(status):
        lines.append(off)
    elif status.get("protection"):
        lines.append("protection on")
    spares = status.get("spares")
    if spares is not None and status.get("generation") is not None:
        lines.append(_spares_line(spares, status.get("spares_wanted") or 0, status.get("slots_free") or 0))
    lines += _away_lines(status.get("nodes") or ())
    if unkept := status.get("unkept_ranks"):
        lines.append(f"records not held elsewhere: ranks {_shortened(unkept)}")
    if len(deputies := status.get("deputies") or ()) > 1:
        lines.append(f"should the controller be lost, one of {', '.join(deputies)} goes on in its place")
    lines += [_move_line(move) for move in status.get("moves") or ()]
    lines += [f"node {node} is drained: {why}" for node, why in (status.get("draining") or {}).items()]
    stages = Counter(str(job["stage"]) for job in status.get("fill") or ())
    if stages:
        lines.append("fill jobs: " + ", ".join(f"{count} {stage}" for stage, count in stages.items()))
    return lines


def _spares_line(spares: Mapping[str, int], wanted: int, slots_free: int) -> str:
    """How many are ready, and what it means when none is."""
    line = "spares: " + (", ".join(f"{count} {state}" for state, count in spares.items() if count) or "none")
    ready = sum(spares.values()) - spares["starting"]
    if ready >= wanted:
        return line
    if ready:
        return f"{line} of {wanted}"
    if spares["starting"] or slots_free:
        return f"{line} of {wanted}: until one is ready, a failure waits for its start"
    return f"{line} of {wanted}, and no slot is free for one: bring a node (keepstep agent --join)"


def _away_lines(nodes: Sequence[Mapping[str, Any]]) -> list[str]:
    """Agents without which nobody can tell how their ranks are, and what helps."""
    away = [node for node in nodes if node["ranks"] and node.get("state") in ("silent", "disconnected")]
    cures = {
        "silent": "look at its machine and its network",
        "disconnected": "start it again by the same command, and it takes its workers over",
    }
    lines = [
        f"the agent of {node['node']} is {node['state']} (ranks {_shortened(node['ranks'])}): {cures[node['state']]}"
        for node in away[:MAX_AWAY_TOLD]
    ]
    return lines + ([f"... and {len(away) - MAX_AWAY_TOLD} more"] if len(away) > MAX_AWAY_TOLD else [])


def _move_line(move: Mapping[str, Any]) -> str:
    """How far a planned move is, and why it is made."""
    target = "" if move["target"] is None else f" to worker {move['target']}"
    waits = f", waits for {move['waits']}" if move["waits"] else ""
    return f"rank {move['rank']} moves{target}: {move['stage']}{waits} ({move['reason']})"


def progress_line(status: Mapping[str, Any] | None) -> str:
    """The same in one line, for a log."""
    if status is None:
        return ""
    if status["waiting_for"]:
        return f"{status['state']}: waiting for {status['waiting_for']}"
    spares = sum(row["rank"] is None for row in status["workers"])
    off = protection_line(status)
    if off and status["generation"] is None:  # before keepstep.init(), steps and spares are unknown
        return off
    line = f"{status['state']}: step {status['step']}, generation {status['generation']}, {counted(spares, 'spare')}"
    return f"{line}; {off}" if off else line


def waiting_line(status: Mapping[str, Any], now_s: float | None = None) -> str:
    """What is waited for, and how long that may go on. `now_s`: Unix time."""
    until_s = status.get("gives_up_s")
    left_s = None if until_s is None else until_s - (time.time() if now_s is None else now_s)
    limit = "" if left_s is None else f"; in {span(left_s)} the job gives up, with exit code 75"
    return f"waiting for {status['waiting_for']}{limit}"


def silence_line(status: Mapping[str, Any]) -> str:
    """Why nobody answers for a job that has no end, what becomes of its training, and what to type."""
    if where := status.get("goes_on_at"):
        token = shlex.quote(f"{status['run_dir']}/token")
        return (
            "this controller is gone; another node has taken its place, and the job goes on there:\n"
            f"  keepstep status --join {where} --token-file {token}"
        )
    if status["state"] == "unreachable":
        return (
            f"{status['silence']}\n{_maybe_dead(status) if status.get('ran_here') else ''}"
            "  What stands here is the ledger's, and training may go on. Ask the controller itself, from any machine:\n"
            "  keepstep status --join HOST:PORT --token-file FILE"
        )
    if status["state"] != "lost":
        return ""
    gone = "the controller is gone and wrote no end: it was killed, or its machine went down"
    if not status.get("again"):
        return (
            f"{gone}. Its workers ended with it: start the job again, from the script's own checkpoint\n"
            "  what was written last: keepstep logs"
        )
    limit = "until 10 minutes after its death (the nodes' --isolation-timeout)"
    training = f"TRAINING GOES ON without it, {limit}"
    if status.get("ranks_beside"):
        training = f"The ranks of its node ended with it, and THE OTHERS WAIT for them, {limit}"
    return (
        f"{gone}\n  {training}\n{_heirs_line(status)}"
        "  start it again within that time: the nodes come back by themselves, what failed meanwhile is repaired:\n"
        f"  {status['again']}"
    )


def _heirs_line(status: Mapping[str, Any]) -> str:
    if not (heirs := status.get("heirs")):
        return ""
    return f"  One of {', '.join(heirs)} should take its place within half a minute: look again then. If none does,\n"


def _maybe_dead(status: Mapping[str, Any]) -> str:
    """What to do where nobody can tell any more whether the process lives. The ledger's lock keeps a second one out."""
    dead = "  If this machine was restarted since, its controller is dead"
    if not status.get("again"):
        return f"{dead}, and its workers with it: start the job again, from the script's own checkpoint\n"
    return (
        f"{_heirs_line(status)}{dead}: start it again, within 10 minutes of its death (one that lives after all is not disturbed):\n"
        f"  {status['again']}\n"
    )


def incident_line(incident: Mapping[str, Any] | None, *, asked: str = "", now_s: float | None = None) -> str:
    """The newest incident: how long ago, what happened, how it ended or how far it is, and what tells more.

    `asked`: options that name the job; `now_s`: Unix time.
    """
    if incident is None:
        return ""
    now_s = time.time() if now_s is None else now_s
    age = span(now_s - incident["time_s"]) if "time_s" in incident else ""
    when = "" if not age else f", open for {age}" if incident["state"] == "open" else f", {age} ago"
    lines = [f"incident {incident['number']}{when}: {incident.get('reason', '')}"]
    if incident["state"] == "open":
        phases = incident.get("phases_s", {})
        told = "  ".join(f"{name} {phases[name]:.3f} s" for name in PHASES if phases.get(name))
        lines += [f"  so far: {told}"] if told else []
    else:
        lines.append(f"  {outcome_and_price(incident)}")
    blame = incident.get("blame") or {}
    if blame.get("kind", "nobody") != "nobody":
        lines.append(f"  {blame['text']}")
    lines.append(f"  more: keepstep incidents show {incident['number']}{asked}")
    return "\n".join(lines)


def end_line(status: Mapping[str, Any]) -> str:
    """How an ended job came to its end, and after how long."""
    code, began_s, ended_s = status["exit_code"], status["started_s"], status["ended_s"]
    took = f" after {ended_s - began_s:.1f} s" if began_s is not None and ended_s is not None else ""
    return (
        f"{'finished' if code == 0 else f'ended with exit code {code}'}{took}: {status.get('reason') or ''}"
    )


def status_group(status: dict[str, Any], asked: str = "") -> RenderableType:
    from rich.console import Group

    return Group(*status_parts(status, asked))


def status_parts(status: dict[str, Any], asked: str) -> list[RenderableType]:
    """Tables and lines, top down: ranks, nodes, what stands beside them, the newest incident, the end.

    `asked`: the options that named the job, for the commands that are proposed.
    """
    from rich.text import Text

    lines = standing_lines(status)
    if status["incident"] is not None:
        lines.append(incident_line(status["incident"], asked=asked))
    if status["exit_code"] is not None:
        lines.append(end_line(status))
    elif status["waiting_for"]:
        lines.append(waiting_line(status))
    elif status["state"] in ("lost", "unreachable"):
        lines.append(silence_line(status))
    nodes = node_table(status)
    loud = (protection_line(status), silence_line(status))
    texts = [Text(line, style="bold red" if line in loud else "") for line in lines]
    return [rank_table(status), *([nodes] if nodes is not None else []), *texts]
