"""Replenish a job's nodes from Slurm's queue, with one batch job for each replacement node."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any

from keepstep.core.scheduling.replenishment import JoinedNode, NodeRequest, ReleaseNode, Replenisher
from keepstep.core.state.nodes import AgentConnectionState
from keepstep.launcher.slurm import node
from keepstep.launcher.slurm.attempt import SlurmAttempt
from keepstep.launcher.slurm.requeue import LogLine
from keepstep.platforms.api import SchedulerError, Submission
from keepstep.platforms.slurm import jobs
from keepstep.platforms.slurm.batch_script import BatchOptions, batch_script, replacement_options

LIST_INTERVAL_S = 10.0


class Replacements:
    """Executes the decisions of `Replenisher`. Slurm's errors are logged, and never affect training."""

    def __init__(
        self,
        attempt: SlurmAttempt,
        submission: Submission,
        options: BatchOptions,
        slots: int,
        log_line: LogLine,
    ) -> None:
        self._attempt, self._submission, self._options = attempt, submission, options
        self._log_line = log_line
        self._job_name = f"keepstep-spare-{attempt.job}"
        self._slurm_names = {node.agent_name(name): name for name in attempt.nodes}
        self._replenisher = Replenisher(list(self._slurm_names), slots, time.monotonic())
        self._faulty: set[str] = set()  # nodes that were ever drained or quarantined
        self._requests: list[NodeRequest] = []
        self._list_s: float | None = None  # None: there is nothing to list
        self._seen: set[str] = set()

    def update(self, status: Mapping[str, Any]) -> None:
        """Request and release nodes according to the job's live status."""
        members = members_of(status)
        try:
            # A new node is matched with its request at once. Otherwise it would count twice.
            if self._list_s is not None and (time.monotonic() >= self._list_s or members.keys() - self._seen):
                self._list()
            self._seen = set(members)
            self._faulty |= {*status["draining"], *(one["node"] for one in status["kept_out"])}
            for action in self._replenisher.step(members, self._requests, time.monotonic()):
                self._list_s = 0.0
                if isinstance(action, ReleaseNode):
                    self._log_line(f"{action.reason}: cancelling Slurm job {action.id}", "info")
                    jobs.cancel(action.id)
                else:
                    job = self._submit(members)
                    self._log_line(f"{action.reason}: queued Slurm job {job} for another node", "info")
        except SchedulerError as error:
            self._log_line(f"cannot replenish the job's nodes: {error}", "warning")

    def cancel(self, *, only_waiting: bool = False) -> None:
        """Cancel the replacement jobs of this attempt and of earlier ones."""
        try:
            jobs.cancel_named(self._job_name, only_waiting=only_waiting)
        except SchedulerError as error:
            self._log_line(f"{error}: run scancel --name {self._job_name}", "warning")

    def _list(self) -> None:
        self._requests = []
        for job, slurm_name in jobs.named(self._job_name).items():
            name = slurm_name and node.agent_name(slurm_name, job)
            self._slurm_names[name] = slurm_name
            self._requests.append(NodeRequest(id=job, node=name))
        self._list_s = time.monotonic() + LIST_INTERVAL_S if self._requests else None

    def _submit(self, members: Mapping[str, JoinedNode]) -> str:
        avoided = self._faulty | {name for name, member in members.items() if not member.lost}
        options = replacement_options(
            self._submission,
            self._options,
            name=self._job_name,
            avoid=sorted({self._slurm_names[name] for name in avoided if name in self._slurm_names}),
            log_dir=str(self._attempt.folder),
        )
        command = [*node.COMMAND, str(self._attempt.file)]
        return jobs.submit(batch_script((), os.getcwd(), self._options.setup, [command]), options)


def members_of(status: Mapping[str, Any]) -> dict[str, JoinedNode]:
    """Return the nodes of a live status, by name."""
    quarantined = Counter(one["node"] for one in status["kept_out"])
    return {
        one["node"]: JoinedNode(
            usable_slots=0
            if one["node"] in status["draining"]
            else max(0, one["slots"] - quarantined[one["node"]]),
            lost=one["state"] == AgentConnectionState.LOST,
            has_ranks=bool(one["ranks"]),
        )
        for one in status["nodes"]
    }
