"""Render a job's status for `keepstep run` and `keepstep status`."""

from __future__ import annotations

import shlex
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from keepstep.client.queues import ENDED, REQUEUED
from keepstep.client.views.incident import blame_finding
from keepstep.client.views.node_pool import node_request_lines, restricted_node_lines
from keepstep.core.directories import problem_line
from keepstep.core.job.rereading import describe_needed, describe_progress
from keepstep.core.origin import (
    ADD_NODE_ADVICE,
    SUBMIT_KUBERNETES,
    SUBMIT_SLURM,
    JobOrigin,
    slurm_resume_advice,
)
from keepstep.core.overhead import format_overhead, shown_advice, with_added_time
from keepstep.core.state.incident_text import format_outcome, incident_title
from keepstep.core.state.protection.rehearsal import RehearsalStage, describe_rehearsal
from keepstep.core.state.scheduling.spares import UNAVAILABLE
from keepstep.core.text import counted, name_ranks, span
from keepstep.ledger.incidents import labeled_phases

if TYPE_CHECKING:
    from rich.console import RenderableType

MAX_ROWS = 64  # larger jobs list only unusual rows
MAX_UNREACHABLE_LINES = 4
_STATE_STYLES = {
    "training": "green",
    "restoring": "yellow",
    "hot": "magenta",
    "warm": "yellow",
    "starting": "dim",
    UNAVAILABLE: "red",
    "finished": "cyan",
}


def checkpoint_lines(status: Mapping[str, Any]) -> list[str]:
    """Describe the newest checkpoint, lost steps and problems. Empty if the job saves no checkpoints."""
    found = status.get("checkpoints")
    if not found:
        return []
    newest = found["newest"]
    parts = [
        "none yet" if newest is None else f"step {newest['step']} is the newest",
        f"{found['saved']} saved" + (f", {found['failed']} failed" if found["failed"] else ""),
    ]
    if found["saving"] is not None:
        parts.append(f"saving step {found['saving']}")
    if found["interval_steps"]:
        parts.append(f"every {counted(found['interval_steps'], 'step')}")
    elif found["interval_s"]:
        parts.append(f"every {found['interval_s']:.0f} s")
    lines = [f"checkpoints in {found['directory']}: {'; '.join(parts)}"]
    history = [f"resumed at step {found['resumed']['step']}"] if found["resumed"] else []
    history += [counted(found["rollbacks"], "rollback")] if found["rollbacks"] else []
    if history:
        lines.append(f"{', '.join(history)}: {counted(found['steps_lost'], 'step')} lost")
    for key, text in (("changed", "no longer the same run since"), ("ignored", "changes were ignored at")):
        if note := found.get(key):
            more = "; and more" if len(note["changes"]) > 3 else ""
            lines.append(f"{text} step {note['step']}: {'; '.join(note['changes'][:3])}{more}")
    if found["obstacle"]:
        lines.append(f"no checkpoints are saved: {found['obstacle']}")
    elif found["last_error"]:
        lines.append(f"the last save failed: {found['last_error']}")
    return lines


def directory_lines(status: Mapping[str, Any]) -> list[str]:
    """Describe the problems of the checkpoint and run directories."""
    rows = status.get("directory_problems") or ()
    return [problem_line(row["directory"], row["nodes"], row["reason"]) for row in rows]


def overhead_lines(overhead: Mapping[str, Any] | None) -> list[str]:
    """Describe what Keepstep adds to a step, with advice if that is much. Empty if no step was measured."""
    if overhead is None:
        return []
    advice = [shown_advice(overhead["advice"])] if overhead["advice"] else []
    return [overhead_line(overhead), *advice]


def overhead_line(overhead: Mapping[str, Any]) -> str:
    """Describe what Keepstep adds to a step, and for what."""
    added = format_overhead(with_added_time(overhead)["added"])
    step_s = overhead["step_s"]
    plain_s = step_s * (1 - overhead["share"])
    line = f"overhead: {added}, a step takes {_step_time(step_s)} instead of about {_step_time(plain_s)}"
    if causes := overhead_causes(overhead):
        line += f" ({causes})"
    return line


def _step_time(step_s: float) -> str:
    return f"{1000 * step_s:.1f} ms" if round(step_s, 4) < 1 else f"{step_s:.2f} s"


def overhead_causes(overhead: Mapping[str, Any]) -> str:
    """List the causes that have taken any time, the largest first: "snapshots 1.2%, drills 0.1%"."""
    parts = sorted(with_added_time(overhead)["added_by_cause"].items(), key=lambda item: -item[1])
    return ", ".join(f"{cause}s {format_overhead(added)}" for cause, added in parts if added)


def draw_table(status: Mapping[str, Any] | None) -> RenderableType:
    """Return the live table for a status (see `keepstep.ledger.status`), which is None at startup."""
    from rich.console import Group

    from keepstep.client.views.console import Text

    if status is None:
        return Text("")
    nodes = node_table(status)
    lines = [protection_line(status), *incident_lines(status["incident"])]
    tables = [rank_table(status), *([nodes] if nodes is not None else [])]
    return Group(*tables, *(Text(line) for line in lines if line))


def shown_state(status: Mapping[str, Any]) -> str:
    """Return the job's state in one word. A job that was stopped or requeued is not shown as failed."""
    return str(status.get("outcome") or status.get("state") or "")


def rank_table(status: Mapping[str, Any]) -> RenderableType:
    """Return a summary line and a table of the workers by rank, followed by the spares."""
    from rich.console import Group

    from keepstep.client.views.console import Table, Text

    words = [status["job"], shown_state(status)]
    if status["step"] is not None:
        words.append(f"step {status['step']}")
    if sizes := status.get("size_range"):
        words.append(f"world size {status['world_size']} (range {sizes[0]} to {sizes[1]})")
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
        table.add_column(name, justify=justify)
    rows = status["workers"]
    total = len(rows) + status.get("workers_not_shown", 0)
    if total > MAX_ROWS:
        newest = max((row["step"] or 0 for row in rows), default=0)
        odd = [
            row for row in rows if row["state"] not in ("playing", "ended") or (row["step"] or 0) < newest - 1
        ]
        table.caption = f"{total} workers; showing {min(len(odd), MAX_ROWS)} spares and unusual ranks"
        rows = odd[:MAX_ROWS]
    unplaced = status["generation"] is None  # ranks are not assigned yet, so these are not spares
    for row in rows:
        word = row.get("activity", "training") if row["state"] == "playing" else row["state"]
        state = Text(word, style=_STATE_STYLES.get(word, ""))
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
    """Return a warning if a failure would not be recovered, and otherwise an empty string."""
    if status.get("mode") == "observe":
        return "observe mode: failures are detected and reported, but not recovered"
    protection = status.get("protection")
    if not protection or protection["on"] or protection.get("starting"):
        return ""
    ranks = ", ".join(map(str, protection["ranks"][:8])) + (", ..." if len(protection["ranks"]) > 8 else "")
    scope = f" for rank {ranks}" if ranks else ""
    line = f"protection off{scope}: {protection['reason']}"
    outcome = protection.get("on_failure")
    return f"{line.rstrip('.')}. A failure {outcome}" if outcome else line


def starting_line(status: Mapping[str, Any]) -> str:
    """Return what must happen before a new job is protected, or an empty string once it is past that."""
    if not (status.get("protection") or {}).get("starting"):
        return ""
    if status.get("protection_mode") or status["generation"] is not None:
        return "starting: protection begins with the first steps"
    return "starting: waiting for the script to call init_process_group or keepstep.init()"


def is_protected(status: Mapping[str, Any]) -> bool:
    """Return whether the job is training, and `keepstep status` says "protection on"."""
    is_known = status["state"] == "running" and bool(status.get("protection"))
    return is_known and not protection_line(status) and not starting_line(status)


def mode_line(status: Mapping[str, Any]) -> str:
    """Name the mode once the script has chosen it, and say whether a recovery is verified to be exact."""
    mode, verification = status.get("protection_mode"), status.get("verification")
    if not mode or not verification:
        return f"{mode} mode" if mode else ""
    if not verification["verified"]:
        return f"{mode} mode, unverified: {verification['reason']}"
    tests = counted(verification["drills_passed"], "test")
    return f"{mode} mode, verified: recoveries were exact in {tests} on a spare"


def _rehearsal_lines(status: Mapping[str, Any], flags: str) -> list[str]:
    """Describe the latest rehearsal, and suggest one to an unverified job that has had none with a result."""
    rehearsal = status.get("rehearsal")
    lines = []
    if rehearsal and (line := describe_rehearsal(rehearsal)) not in mode_line(status):
        lines.append(line)
    has_result = rehearsal and rehearsal["stage"] not in (
        RehearsalStage.CANCELED,
        RehearsalStage.INCONCLUSIVE,
    )
    if status.get("can_rehearse") and not status["verification"]["verified"] and not has_result:
        risk = "" if status["checkpoints"] else ", with no --checkpoint-dir to fall back on"
        if status["verification"]["census"] == "failed":
            risk += " (after a failed census, that may change the training)"
        lines.append(f"  to test a recovery by restarting all ranks{risk}: keepstep rehearse{flags}")
    return lines


def node_table(status: Mapping[str, Any]) -> RenderableType | None:
    """Return the node table, or None for one connected node. Large jobs list only unconnected nodes."""
    from keepstep.client.views.console import Table, Text

    nodes = status.get("nodes") or []
    troubled = [node for node in nodes if node.get("state") not in (None, "connected")]
    if len(nodes) < 2 and not troubled:
        return None
    shown, table = nodes, Table()
    if len(nodes) > MAX_ROWS:
        shown = troubled[:MAX_ROWS]
        if not shown:
            return Text(f"{len(nodes)} nodes, all connected")
        table.caption = f"{len(nodes)} nodes; showing {len(shown)} that are not connected"
    for name in ("node", "agent", "ranks", "spares", "slots", "labels"):
        table.add_column(name, justify="right" if name in ("spares", "slots") else "left")
    for node in shown:
        state = str(node.get("state") or "connected")
        if node.get("silent_s"):
            state += f", no heartbeat for {node['silent_s']:.1f} s"
        labels = ", ".join(f"{name}={value}" for name, value in node.get("labels", {}).items())
        table.add_row(
            str(node["node"]),
            Text(state, style="" if node in troubled else "green"),
            _format_ranks(node["ranks"]),
            "-" if status["generation"] is None else str(node["spares"]),
            str(node.get("slots") or "-"),
            labels,
        )
    return table


def _format_ranks(ranks: Sequence[int]) -> str:
    """Format ranks as ranges, such as "0-7, 12"."""
    parts: list[list[int]] = []
    for rank in sorted(ranks):
        if parts and rank == parts[-1][1] + 1:
            parts[-1][1] = rank
        else:
            parts.append([rank, rank])
    return ", ".join(str(a) if a == b else f"{a}-{b}" for a, b in parts)


def summary_lines(status: Mapping[str, Any], flags: str = "") -> list[str]:
    """Return the lines below the tables: protection, spares, backups, mirrors, failover, migrations and backfill."""
    lines = []
    if off := protection_line(status):
        lines.append(off)
    elif status.get("protection"):
        lines.append(starting_line(status) or "protection on")
    if mode := mode_line(status):
        lines.append(mode)
    lines += _rehearsal_lines(status, flags)
    lines += status.get("notices") or ()
    if needed := status.get("rereading_needed"):
        lines.append(describe_needed(needed))
    if progress := status.get("rereading"):
        lines.append(describe_progress(progress))
    lines += overhead_lines(status.get("overhead"))
    lines += checkpoint_lines(status) + directory_lines(status)
    spares = status.get("spares")
    if spares is not None and status.get("generation") is not None:
        lines.append(_spares_line(status))
    lines += node_request_lines(status)
    lines += _unreachable_agent_lines(status)
    lines += _backup_lines(status)
    if (mirrors := status.get("mirrors")) and (mirrors["covered"] or mirrors["uncovered_ranks"]):
        lines.append(_mirrors_line(mirrors))
    lines += _local_mirror_lines(status)
    lines += _nvlink_lines(status)
    if len(followers := status.get("deputies") or ()) > 1:
        lines.append(f"if the controller fails, one of {', '.join(followers)} will replace it")
    lines += [_migration_line(move) for move in status.get("moves") or ()]
    lines += restricted_node_lines(status)
    stages = Counter(str(job["stage"]) for job in status.get("fill") or ())
    if stages:
        lines.append("backfill jobs: " + ", ".join(f"{count} {stage}" for stage, count in stages.items()))
    return lines


def risk_lines(status: Mapping[str, Any]) -> list[str]:
    """Return what would make a recovery slow, inexact or impossible although protection is on."""
    lines = [waiting_line(status)] if status["waiting_for"] else []
    if (spares := status["spares"]) is not None and not spares["hot"] + spares["warm"]:
        without = "no spares: recovery would have to wait for a new worker to start"
        lines.append(_spares_line(status) if status["spares_wanted"] else without)
    lines += node_request_lines(status)
    lines += _unreachable_agent_lines(status) + _backup_lines(status)
    if (mirrors := status.get("mirrors")) and mirrors["uncovered_ranks"]:
        lines.append(_mirrors_line(mirrors))
    if len(status.get("nodes") or ()) > 1:  # nobody expects a job to survive its only host
        lines += _local_mirror_lines(status)
    if ((mirrors or {}).get("nvlink") or {}).get("exposed_ranks"):
        lines += _nvlink_lines(status)
    if (verification := status.get("verification")) and not verification["verified"]:
        lines.append(mode_line(status))
    lines += status.get("notices") or ()
    if (needed := status.get("rereading_needed")) and needed["is_long"]:
        lines.append(describe_needed(needed))
    lines += directory_lines(status)
    if status["ledger_lost"]:
        lines.append("ledger entries could not be written: a controller could not resume the job from it")
    return lines


def _backup_lines(status: Mapping[str, Any]) -> list[str]:
    ranks = status.get("unkept_ranks")
    return [f"per-rank state without a backup: ranks {_format_ranks(ranks)}"] if ranks else []


def _mirrors_line(mirrors: Mapping[str, Any]) -> str:
    line = f"mirrors: {counted(mirrors['covered'], 'rank')} covered"
    if not (uncovered := mirrors["uncovered_ranks"]):
        return line
    return f"{line}; no mirror covers {name_ranks(uncovered)} ({mirrors['reason'] or 'it is being built'})"


def _local_mirror_lines(status: Mapping[str, Any]) -> list[str]:
    ranks = (status.get("mirrors") or {}).get("local_ranks")
    covered = "a crash, a hang, a broken GPU and a drain, but not a lost host"
    if not ranks:
        return []
    lines = [f"local mirrors ({name_ranks(ranks)}) cover {covered}"]
    if slow := status["mirrors"].get("slow_network"):
        lines.append(
            f"mirrors are local because the network added {slow['delay_percent']}% to each step; "
            f"it is tried again in {slow['retry_in_s'] / 60:.0f} min"
        )
    return lines


def _nvlink_lines(status: Mapping[str, Any]) -> list[str]:
    """Say whether the job would survive a failure that spreads to all replicas of a shard."""
    if not (nvlink := (status.get("mirrors") or {}).get("nvlink")):
        return []
    if exposed := nvlink["exposed_ranks"]:
        lines = [
            f"replicas that share NVLink ({name_ranks(exposed)}) cover the failure of one of them, "
            "but not one that spreads over NVLink"
        ]
    else:
        lines = ["replicas that share NVLink have a mirror, which covers their failing together"]
    if nvlink["overhead"] is not None:
        result = "is local" if nvlink["stage"] == "local" else "was given up"
        lines.append(
            f"their mirror {result} because it added {format_overhead(nvlink['overhead'])} to each step; "
            f"it is tried again in {nvlink['retry_in_s'] / 60:.0f} min"
        )
    return lines


def _spares_line(status: Mapping[str, Any]) -> str:
    """Count the spares by state, and explain the consequence if none is ready."""
    spares = status["spares"]
    wanted = status.get("spares_wanted") or 0
    line = "spares: " + (", ".join(f"{count} {state}" for state, count in spares.items() if count) or "none")
    ready = sum(spares.values()) - spares["starting"]
    if ready >= wanted:
        return line
    if ready:
        return f"{line} of {wanted}"
    if spares["starting"] or status.get("slots_free"):
        return f"{line} of {wanted}: recovery would have to wait for one to start"
    return f"{line} of {wanted}, and no free slot: {status.get('add_node_advice') or ADD_NODE_ADVICE}"


def _unreachable_agent_lines(status: Mapping[str, Any]) -> list[str]:
    """List the unreachable agents that have ranks, each with a suggested fix."""
    nodes = status.get("nodes") or ()
    unreachable = [
        node for node in nodes if node["ranks"] and node.get("state") in ("silent", "disconnected")
    ]
    fixes = {
        "silent": "check its machine and network",
        "disconnected": "restart it with the same command, and it will adopt its workers",
    }
    if JobOrigin.of(status).is_submitted:  # the job restarts its agents by itself
        fixes["disconnected"] = fixes["silent"]
    lines = [
        f"the agent of {node['node']} is {node['state']} (ranks {_format_ranks(node['ranks'])}): {fixes[node['state']]}"
        for node in unreachable[:MAX_UNREACHABLE_LINES]
    ]
    return lines + (
        [f"... and {len(unreachable) - MAX_UNREACHABLE_LINES} more"]
        if len(unreachable) > MAX_UNREACHABLE_LINES
        else []
    )


def _migration_line(move: Mapping[str, Any]) -> str:
    """Describe a migration's stage and reason."""
    target = "" if move["target"] is None else f" to worker {move['target']}"
    waits = f", waiting for {move['waits']}" if move["waits"] else ""
    return f"migrating rank {move['rank']}{target}: {move['stage']}{waits} ({move['reason']})"


def progress_line(status: Mapping[str, Any] | None) -> str:
    """Summarize the status in one line, for logs. `keepstep demo` matches these lines by their start."""
    if status is None or status["state"] == "finished":  # the launcher's last line says so
        return ""
    if status["waiting_for"]:
        return f"{status['state']}: waiting for {status['waiting_for']}"
    spares = sum(row["rank"] is None and row.get("state") != UNAVAILABLE for row in status["workers"])
    off = protection_line(status)
    # Until a mode is chosen, steps and spares are unknown.
    if status["generation"] is None and (line := off or starting_line(status)):
        return line
    line = f"{status['state']}: step {status['step']}, {counted(spares, 'spare')}"
    return f"{line}; {off}" if off else line


def waiting_line(status: Mapping[str, Any], now_s: float | None = None) -> str:
    """Describe what the job is waiting for, and when it times out. `now_s` is Unix time."""
    line = f"waiting for {status['waiting_for']}"
    now_s = time.time() if now_s is None else now_s
    if (exit_s := status.get("gives_up_s")) is not None:
        return f"{line}; in {span(exit_s - now_s)} the job will exit with code 75"
    if (until_s := status.get("waiting_until_s")) is not None:
        return f"{line}, for at most another {span(max(0.0, until_s - now_s))}"
    return line


def controller_down_lines(status: Mapping[str, Any]) -> list[str]:
    """Explain why an unfinished job's controller is not responding, the effect on training, and the fix."""
    if status.get("goes_on_at") is None and (lines := _scheduled_down_lines(status)):
        return lines
    if where := status.get("goes_on_at"):
        token = shlex.quote(f"{status['run_dir']}/token")
        return [
            "this controller is down; another node has replaced it, and the job continues there:",
            f"  keepstep status --join {where} --token-file {token}",
        ]
    if status["state"] == "unreachable":
        return [
            status["silence"],
            *(_maybe_dead(status) if status.get("ran_here") else ()),
            "  This status is from the ledger, and training may still be running. Query the controller "
            "from any machine:",
            "  keepstep status --join HOST:PORT --token-file FILE",
        ]
    if status["state"] != "lost":
        return []
    gone = "the controller died without recording an end: it was killed, or its machine went down"
    if not status.get("again"):
        return [
            f"{gone}. Its workers exited with it: restart the job from its latest checkpoint",
            "  to see the last output: keepstep logs",
        ]
    limit = "until no step has completed for 10 minutes (or the nodes' --isolation-timeout)"
    training = f"TRAINING CONTINUES without it, {limit}"
    if status.get("ranks_beside"):
        training = f"The ranks on its node exited with it, and THE OTHER RANKS WAIT for them, {limit}"
    return [
        gone,
        f"  {training}",
        *_failover_lines(status),
        "  restart it within that time; the nodes will reconnect, and failed ranks will be recovered:",
        f"  {status['again']}",
    ]


def _scheduled_down_lines(status: Mapping[str, Any]) -> list[str]:
    """Explain the silence of a controller that the user must not restart, or return no lines."""
    if status["state"] not in ("lost", "unreachable"):
        return []
    if (status.get("queue") or {}).get("state") in (REQUEUED, ENDED):
        return ["this run was cut off before it could record an end", *next_run_lines(status)]
    origin = JobOrigin.of(status)
    if not origin.is_submitted:
        return []
    silence = status.get("silence") or "the controller died without recording an end"
    if origin.command == SUBMIT_KUBERNETES:
        return [silence, "  Kubernetes starts another controller pod, which resumes the job"]
    check = f"squeue --job {origin.slurm_job}"
    return [
        silence,
        f"  While it is in the queue ({check}), the job replaces its controller or requeues itself",
    ]


def _failover_lines(status: Mapping[str, Any]) -> list[str]:
    if not (candidates := status.get("heirs")):
        return []
    return [
        f"  One of {', '.join(candidates)} should replace it within 30 seconds: check again then. If none does,"
    ]


def _maybe_dead(status: Mapping[str, Any]) -> list[str]:
    """Suggest a fix when it is unknown whether the controller is alive.

    Restarting is safe, because the ledger's lock keeps a second controller out.
    """
    dead = "  If this machine has rebooted since, its controller is dead"
    if not status.get("again"):
        return [f"{dead}, and so are its workers: restart the job from its latest checkpoint"]
    return [
        *_failover_lines(status),
        f"{dead}: restart it within 10 minutes of its death (this is safe even if it is still running):",
        f"  {status['again']}",
    ]


def incident_lines(
    incident: Mapping[str, Any] | None, *, flags: str = "", now_s: float | None = None
) -> list[str]:
    """Summarize the latest incident: its age, reason, and outcome or progress.

    `flags` holds the flags that select the job, for the suggested command. `now_s` is Unix time.
    """
    if incident is None:
        return []
    now_s = time.time() if now_s is None else now_s
    age = span(now_s - incident["time_s"]) if "time_s" in incident else ""
    when = "" if not age else f", open for {age}" if incident["state"] == "open" else f", {age} ago"
    lines = [f"incident {incident['number']}{when}: {incident_title(incident)}"]
    if incident["state"] == "open":
        fields = "  ".join(f"{name} {spent_s:.3f} s" for name, spent_s in labeled_phases(incident) if spent_s)
        lines += [f"  so far: {fields}"] if fields else []
    else:
        lines.append(f"  {format_outcome(incident)}")
    blame = incident.get("blame") or {}
    if blame.get("kind", "nobody") != "nobody" and (finding := blame_finding(incident)):
        lines.append(f"  {finding}")
    lines.append(f"  more: keepstep incidents show {incident['number']}{flags}")
    return lines


def end_line(status: Mapping[str, Any]) -> str:
    """Describe a finished job's exit code, duration and reason."""
    code, began_s, ended_s = status["exit_code"], status["started_s"], status["ended_s"]
    took = f" after {ended_s - began_s:.1f} s" if began_s is not None and ended_s is not None else ""
    return (
        f"{'finished' if code == 0 else f'ended with exit code {code}'}{took}: {status.get('reason') or ''}"
    )


def next_run_lines(status: Mapping[str, Any]) -> list[str]:
    """Say whether the scheduler runs the job again, or how to resume it if its `reason` cannot."""
    origin, queue = JobOrigin.of(status), status.get("queue") or {}
    slurm_job = f"Slurm job {origin.slurm_job}"
    if queue.get("state") == REQUEUED and origin.slurm_job is None:
        return ["the Job of its nodes is suspended: the job continues by itself once that is admitted again"]
    if queue.get("state") == REQUEUED:
        return [
            f"{slurm_job} was requeued ({queue['detail']}) and continues by itself: do not submit it again"
        ]
    has_ended = queue.get("state") == ENDED
    if status["exit_code"] == 0 or (origin.command != SUBMIT_SLURM and status["exit_code"] is not None):
        return []
    if has_ended:
        lines = [f"{slurm_job} has ended ({queue['detail']})"]
    else:
        lines = [f"{slurm_job} may be requeued: check that it has ended with squeue --job {origin.slurm_job}"]
    checkpoints = status.get("checkpoints")
    if origin.command == SUBMIT_SLURM and checkpoints and checkpoints["newest"]:
        lines.append(slurm_resume_advice(checkpoints["directory"]))
    return lines


def ending_lines(status: Mapping[str, Any]) -> list[str]:
    """Say why the job has ended or has no controller, and what follows. Empty for a running job."""
    if status.get("exit_code") is not None:
        return [end_line(status), *next_run_lines(status)]
    return controller_down_lines(status) if status.get("state") in ("lost", "unreachable") else []


def status_group(status: dict[str, Any], flags: str = "") -> RenderableType:
    from rich.console import Group

    return Group(*status_parts(status, flags))


def status_parts(status: dict[str, Any], flags: str) -> list[RenderableType]:
    """Return the status display in order: ranks, nodes, summary lines, the latest incident and the end.

    `flags` holds the flags that select the job, for suggested commands.
    """
    from keepstep.client.views.console import Text

    lines = summary_lines(status, flags) + incident_lines(status["incident"], flags=flags)
    if status["exit_code"] is None and status["waiting_for"]:
        lines.append(waiting_line(status))
    else:
        lines += ending_lines(status)
    nodes = node_table(status)
    alerts = (protection_line(status), *controller_down_lines(status))
    texts = [Text(line, style="bold red" if line in alerts else "") for line in lines]
    return [rank_table(status), *([nodes] if nodes is not None else []), *texts]
