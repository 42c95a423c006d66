"""`DirectoryFindings`: which problems of the checkpoint and run directories a job reports, and on which nodes."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple

CHECKPOINT_DIRECTORY = "checkpoint"
RUN_DIRECTORY = "run"
SECRET_VARIABLE = "KEEPSTEP_CHECKPOINT_SECRET"
CONTROLLER = "the controller"  # in place of a node's name
# The agent's RPCs.
TRY_DIRECTORIES = "try_directories"
REMOVE_TRIALS = "remove_trials"
_MAX_NAMED_NODES = 3
_CONSEQUENCES = {
    CHECKPOINT_DIRECTORY: "checkpoints cannot be relied on",
    RUN_DIRECTORY: "the run directory has a problem",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class DirectoryTrial:
    """The result of trying the directories on one node.

    Attributes:
        key_problem: Why snapshots cannot be signed.
        sees_mark: Whether it sees the file that the reference node has just written. None if unknown.
        secret_digest: Equal on nodes with the same secret. None if unknown.
    """

    run_problem: str | None = None
    checkpoint_problem: str | None = None
    key_problem: str | None = None
    sees_mark: bool | None = None
    secret_digest: str | None = None


class DirectoryProblem(NamedTuple):
    directory: str
    reason: str
    needs_snapshots: bool = False  # it does not concern model-aware mode


def problems_in(
    trial: DirectoryTrial, *, reference: str, expected: DirectoryTrial, path: str
) -> set[DirectoryProblem]:
    """Judge a node's trial. `expected` is that of the node `reference`, which wrote a mark into `path` before."""
    problems = set()
    if trial.run_problem:
        problems.add(DirectoryProblem(RUN_DIRECTORY, trial.run_problem))
    if trial.checkpoint_problem:
        problems.add(DirectoryProblem(CHECKPOINT_DIRECTORY, trial.checkpoint_problem))
    elif expected.sees_mark and trial.sees_mark is False:
        reason = (
            f"{path} does not show what {reference} writes there. Mount the same file system on all nodes"
        )
        problems.add(DirectoryProblem(CHECKPOINT_DIRECTORY, reason))
    elif trial.key_problem:
        problems.add(DirectoryProblem(CHECKPOINT_DIRECTORY, trial.key_problem, needs_snapshots=True))
    elif len({trial.secret_digest, expected.secret_digest} - {None}) > 1:
        reason = f"{SECRET_VARIABLE} differs from that of {reference}. Give all nodes the same value"
        problems.add(DirectoryProblem(CHECKPOINT_DIRECTORY, reason, needs_snapshots=True))
    return problems


class DirectoryFindings:
    """The problems of each node. One counts once two trials in a row have failed for its directory."""

    def __init__(self) -> None:
        self._latest: dict[str, set[DirectoryProblem]] = {}
        self._confirmed: dict[str, set[DirectoryProblem]] = {}

    def add(self, node: str, problems: set[DirectoryProblem]) -> None:
        """Replace what is known about a node."""
        failed_before = {problem.directory for problem in self._latest.get(node, ())}
        self._confirmed[node] = {problem for problem in problems if problem.directory in failed_before}
        self._latest[node] = problems

    def rows(self, nodes: Iterable[str], *, has_snapshots: bool) -> list[dict[str, Any]]:
        """Return the problems of these nodes and the controller as JSON data, each of them once."""
        affected: dict[DirectoryProblem, list[str]] = {}
        for node in nodes:
            for problem in self._confirmed.get(node, ()):
                affected.setdefault(problem, []).append(node)
        for problem in self._confirmed.get(CONTROLLER, ()):
            affected.setdefault(problem, [])
        return [
            {"directory": problem.directory, "nodes": sorted(names), "reason": problem.reason}
            for problem, names in sorted(affected.items())
            if has_snapshots or not problem.needs_snapshots
        ]


def problem_line(directory: str, nodes: Collection[str], reason: str) -> str:
    """Describe one of the rows."""
    named = ", ".join(list(nodes)[:_MAX_NAMED_NODES]) or CONTROLLER
    if len(nodes) > _MAX_NAMED_NODES:
        named += f" and {len(nodes) - _MAX_NAMED_NODES} more"
    return f"{_CONSEQUENCES[directory]}: on {named}, {reason}"
