"""Replenish a job's nodes from Slurm's queue, with one batch job for each replacement node."""

from __future__ import annotations

import contextlib
import os
import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from keepstep.client.job import request
from keepstep.core.scheduling.replenishment import JoinedNode, NodeRequest, ReleaseNode, Replenisher
from keepstep.core.state.nodes import AgentConnectionState
from keepstep.core.types import Exclusion
from keepstep.errors import KeepstepError
from keepstep.launcher.slurm import node
from keepstep.launcher.slurm.attempt import SlurmAttempt
from keepstep.launcher.slurm.exclusions import watch_repairs
from keepstep.launcher.slurm.requeue import LogLine
from keepstep.ledger.exclusions import ExclusionRecord
from keepstep.platforms.api import SchedulerError, Submission
from keepstep.platforms.slurm import jobs
from keepstep.platforms.slurm.batch_script import (
    WHOLE_JOB_VARIABLES,
    BatchOptions,
    batch_script,
    replacement_options,
)

LIST_INTERVAL_S = 10.0
REPAIR_INTERVAL_S = 30.0
MAX_REPORTED_REQUESTS = 64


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
        self._attempt = attempt
        self._submission = submission
        self._options = options
        self._log_line = log_line
        self._job_name = f"keepstep-spare-{attempt.job}"
        self._slurm_names = {node.agent_name(name): name for name in attempt.nodes}
        self._replenisher = Replenisher(list(self._slurm_names), slots, time.monotonic())
        self._requests: list[NodeRequest] = []
        self._list_s: float | None = None  # None: there is nothing to list
        self._seen: set[str] = set()
        self._avoided_by_job: dict[str, set[str]] = {}  # the machines that each request excludes
        self._rejection = ""  # why Slurm has rejected the last request
        self._avoided_at_rejection: set[str] = set()
        self._repairs_due_s = 0.0
        self._is_in_cluster: dict[str, bool] = {}  # by excluded machine

    def update(self, status: Mapping[str, Any]) -> None:
        """Request and release nodes according to the job's live status."""
        members = members_of(status)
        try:
            # A new node is matched with its request at once. Otherwise it would count twice.
            if self._list_s is not None and (time.monotonic() >= self._list_s or members.keys() - self._seen):
                self._list()
            self._seen = set(members)
            avoided = self._machines_to_avoid(members, [Exclusion(**row) for row in status["exclusions"]])
            if self._rejection and avoided != self._avoided_at_rejection:
                self._replenisher.retry_at_once()
            for action in self._replenisher.step(
                members, self._requests, time.monotonic(), status.get("published", 0)
            ):
                self._list_s = 0.0
                if isinstance(action, ReleaseNode):
                    self._log_line(f"{action.reason}: cancelling Slurm job {action.id}", "info")
                    jobs.cancel(action.id)
                else:
                    job = self._submit(avoided)
                    self._log_line(f"{action.reason}: queued Slurm job {job} for another node", "info")
            self._update_queued(avoided)
        except SchedulerError as error:
            self._log_line(f"cannot replenish the job's nodes: {error}", "warning")
        if not self._replenisher.lacks_nodes:
            self._rejection = ""
        self._report(status, members)

    def cancel(self, *, only_waiting: bool = False) -> None:
        """Cancel the replacement jobs of this attempt and of earlier ones."""
        try:
            jobs.cancel_named(self._job_name, only_waiting=only_waiting)
        except SchedulerError as error:
            self._log_line(f"{error}: run scancel --name {self._job_name}", "warning")

    def _list(self) -> None:
        listed = jobs.named(self._job_name)
        self._requests = []
        for job in listed:
            name = job.node and node.agent_name(job.node, job.id)
            self._slurm_names[name] = job.node
            self._requests.append(NodeRequest(id=job.id, node=name, waits_for=job.reason))
        self._list_s = time.monotonic() + LIST_INTERVAL_S if self._requests else None

    def _machines_to_avoid(self, members: Mapping[str, JoinedNode], exclusions: list[Exclusion]) -> set[str]:
        """Return the job's own machines, which it may share with other jobs, and the excluded ones."""
        is_new = any(exclusion.node not in self._is_in_cluster for exclusion in exclusions)
        if is_new or time.monotonic() >= self._repairs_due_s:
            self._repairs_due_s = time.monotonic() + REPAIR_INTERVAL_S
            self._is_in_cluster = {
                item.node: self._is_in_cluster.get(item.node, False) for item in exclusions
            }
            for exclusion in watch_repairs(ExclusionRecord(Path(self._attempt.exclusions_dir)), exclusions):
                self._is_in_cluster[exclusion.node] = True
        excluded = self._replenisher.machines_to_avoid(exclusions, time.monotonic())
        own = (self._slurm_names.get(name) for name, member in members.items() if not member.lost)
        return {*filter(None, own), *filter(self._is_in_cluster.get, excluded)}

    def _submit(self, avoided: set[str]) -> str:
        options = replacement_options(
            self._submission,
            self._options,
            name=self._job_name,
            avoid=sorted(avoided),
            log_dir=str(self._attempt.folder),
        )
        command = [*node.COMMAND, str(self._attempt.file)]
        script = batch_script((), os.getcwd(), self._options.setup, [command])
        try:
            job = jobs.submit(script, options, unset_variables=WHOLE_JOB_VARIABLES)
        except SchedulerError as error:
            self._rejection = str(error)
            self._avoided_at_rejection = avoided
            raise
        self._rejection = ""
        self._avoided_by_job[job] = avoided
        return job

    def _update_queued(self, avoided: set[str]) -> None:
        """Change the excluded nodes of the waiting requests, which keep their places in the queue."""
        own_excluded = filter(None, [self._options.value_of("exclude")])
        names = [*own_excluded, *sorted(avoided)]
        for queued in self._requests:
            if not queued.node and self._avoided_by_job.get(queued.id) != avoided:
                self._list_s = 0.0  # it fails if the job has started meanwhile
                jobs.set_excluded_nodes(queued.id, names)
                self._avoided_by_job[queued.id] = avoided

    def _report(self, status: Mapping[str, Any], members: Mapping[str, JoinedNode]) -> None:
        """Have the status show the open requests. A new controller does not know them."""
        rows = [{"id": "", "state": "rejected", "detail": self._rejection}] if self._rejection else []
        for pending in self._requests:
            if not pending.node:
                rows.append({"id": pending.id, "state": "queued", "detail": pending.waits_for})
            elif pending.node not in members:
                rows.append({"id": pending.id, "state": "starting", "detail": pending.node})
        del rows[MAX_REPORTED_REQUESTS:]
        if rows != status["node_requests"]:
            with contextlib.suppress(KeepstepError, OSError):  # the next update repeats it
                request(self._attempt.run.latest(), "/api/node-requests", {"node_requests": rows})


def members_of(status: Mapping[str, Any]) -> dict[str, JoinedNode]:
    """Return the nodes of a live status, by name."""
    quarantined = Counter(one["node"] for one in status["kept_out"])
    mirror_nodes = set((status.get("mirrors") or {}).get("needed_nodes", ()))
    return {
        one["node"]: JoinedNode(
            usable_slots=0
            if one["node"] in status["draining"]
            else max(0, one["slots"] - quarantined[one["node"]]),
            lost=one["state"] == AgentConnectionState.LOST,
            has_ranks=bool(one["ranks"]),
            serves_mirrors=one["node"] in mirror_nodes,
        )
        for one in status["nodes"]
    }
