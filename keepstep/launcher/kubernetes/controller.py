"""Run the controller in a pod that Kubernetes may replace at any time (`--kubernetes-pods`).

The exit code tells the Job what to do: 0 completes it, `EXIT_JOB_FAILED` fails it, and any other code starts
another controller on the same ledger.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from keepstep.agent.tasks import tick
from keepstep.config import parsers
from keepstep.config.options import RunOptions
from keepstep.controller.controller import Controller
from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_FAILED, EXIT_JOB_FAILED, EXIT_TEMPFAIL
from keepstep.launcher.console import Terminal
from keepstep.launcher.head import STATUS_SLEEP_FACTOR, launch
from keepstep.ledger.exclusions import DEFAULT_DIRECTORY
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.status import past_status
from keepstep.ledger.store import LedgerReader, StoredEntries
from keepstep.platforms.kubernetes import node_pods
from keepstep.platforms.kubernetes.api import ApiError, JobsApi
from keepstep.platforms.kubernetes.manifests import SETUP, nodes_job
from keepstep.system.paths import exists

POLL_S = 1.0
RETRY_S = 10.0
CLEANUP_ATTEMPTS = 6
QUEUE_POLL_S = 5.0
VOLUME_TIMEOUT_S = 600.0


def run_controller_pod(
    given: Mapping[str, str], resolve: Callable[[], RunOptions], warn: Callable[[str], None]
) -> int:
    """Run the controller with the flags in `given`, and return the pod's exit code.

    `resolve` returns the options. Its UsageError fails the Job, unless an earlier controller has started it.
    """
    if "job" not in given or "log_dir" not in given:
        raise UsageError("--kubernetes-pods requires --job and --log-dir")
    try:
        pods = parsers.integer(1)(given["kubernetes_pods"])
    except ValueError as error:
        raise UsageError(f"--kubernetes-pods {error}") from None
    name, run_dir = given["job"], RunDirectory(Path(given["log_dir"]))
    api = JobsApi(os.environ)
    started, supervisor = os.path.exists(run_dir.ledger), PodSupervisor(api, name, pods)
    try:
        if not started:
            _wait_until_startable(api, name, run_dir, warn)
        options = resolve()
        if options.exclusions_dir is None:  # beside the run directory, which a resume starts anew
            options = replace(options, exclusions_dir=run_dir.path.absolute().parent / DEFAULT_DIRECTORY.name)
        end = _recorded_end(run_dir)  # an earlier pod may have been lost before it could exit
        if end is None or _was_preempted(end, options):
            if end is not None:
                _wait_until_startable(api, name, run_dir, warn)
            code = launch(options, (), supervisor)
            end = _recorded_end(run_dir) or ({"exit_code": 0} if code == 0 else None)
            if end is None:
                return EXIT_FAILED
            # The node pods of a deleted job may terminate before this pod is signalled.
            if _was_preempted(end, options) and not (supervisor.deleted or _is_deleted(api, name)):
                warn("all nodes were told to stop: the next pods resume from the newest checkpoint")
                # A queue may preempt a job any number of times.
                return EXIT_TEMPFAIL if node_pods.is_suspended(api, name) else EXIT_FAILED
    except UsageError as error:
        if started:  # the ranks may be training, and the previous pod may still hold the ledger's lock
            raise
        warn(str(error))
        end = {"exit_code": EXIT_JOB_FAILED}
    succeeded = end["exit_code"] == 0
    if not succeeded and _has_checkpoint(run_dir):
        deletion = "" if supervisor.deleted else f"run {api.kubectl()} delete job {name}, and "
        warn(f"to resume, {deletion}submit the job again with the same --checkpoint-dir")
    if not supervisor.deleted:
        _end_node_pods(api, name, succeeded, warn)
    return 0 if succeeded else EXIT_JOB_FAILED


def _wait_until_startable(
    api: JobsApi, name: str, run_dir: RunDirectory, warn: Callable[[str], None]
) -> None:
    """Wait for the queue to admit the node pods, and for the setup pod. Raises UsageError."""
    # A container's first process ignores signals that have no handler.
    previous = signal.signal(signal.SIGTERM, lambda *_: os._exit(EXIT_TEMPFAIL))
    try:
        if node_pods.is_suspended(api, name):
            warn(f"waiting until the suspended Job {nodes_job(name)} is admitted")
            while node_pods.is_suspended(api, name):  # the queue decides how long this takes
                time.sleep(QUEUE_POLL_S)
        volume, until_s = run_dir.path.parent, time.monotonic() + VOLUME_TIMEOUT_S
        while exists(volume) and not any(os.access(path, os.W_OK) for path in (volume, run_dir.path)):
            if time.monotonic() >= until_s:
                raise UsageError(
                    f"{volume} is not writable after {VOLUME_TIMEOUT_S:g} s: check the pod of {name}-{SETUP} if "
                    "there is one, and that the --storage-class supports fsGroup"
                )
            time.sleep(POLL_S)
    finally:
        signal.signal(signal.SIGTERM, previous)


def _recorded_end(run_dir: RunDirectory) -> Mapping[str, Any] | None:
    if not exists(run_dir.ledger):
        return None
    with LedgerReader(run_dir.ledger) as ledger:
        end = ledger.first("end")
    return None if end is None else end.value()


def _has_checkpoint(run_dir: RunDirectory) -> bool:
    if not exists(run_dir.ledger):
        return False
    checkpoints = past_status(StoredEntries(run_dir.ledger))["checkpoints"]
    return checkpoints is not None and checkpoints["newest"] is not None


def _was_preempted(end: Mapping[str, Any], options: RunOptions) -> bool:
    """Return whether the job saved and stopped because all of its ranks' pods were terminating."""
    return options.checkpoints is not None and end.get("signal") == "SIGTERM"


def _is_deleted(api: JobsApi, name: str) -> bool:
    try:
        job = api.get(name)
    except ApiError:
        return False  # in doubt, leave the job running
    return job is None or "deletionTimestamp" in job["metadata"]


def _end_node_pods(api: JobsApi, name: str, succeeded: bool, warn: Callable[[str], None]) -> None:
    for left in reversed(range(CLEANUP_ATTEMPTS)):
        try:
            return node_pods.end_node_pods(api, name, succeeded=succeeded)
        except ApiError as error:
            if not left:
                return warn(f"cannot end the node pods ({error}): run kubectl delete job {name}")
            time.sleep(RETRY_S)


class PodSupervisor:
    """Adds pods for quarantined machines, and tells an eviction of this pod from the job's deletion."""

    def __init__(self, api: JobsApi, name: str, pods: int) -> None:
        self._api, self._name, self._pods = api, name, pods
        self._terminating = asyncio.Event()
        self.deleted = False

    def takes_signal(self, number: int) -> bool:
        if number != signal.SIGTERM or self.deleted:
            return False
        self._terminating.set()
        return True

    async def run(self, controller: Controller, terminal: Terminal) -> None:
        replacing = asyncio.create_task(self._replace_unusable_pods(controller, terminal))
        try:
            await self._terminating.wait()
        finally:
            replacing.cancel()
        self.deleted = await asyncio.to_thread(_is_deleted, self._api, self._name)
        if self.deleted:
            terminal.log_line(f"the Job {self._name} was deleted: stopping", "warning")
            controller.request_stop("SIGTERM")
        elif not controller.ended:
            terminal.log_line(
                "SIGTERM: training continues, and the next pod resumes from the ledger", "warning"
            )
            terminal.close()
            # Every decision is already in the ledger, and an orderly exit would stop the agents.
            os._exit(EXIT_TEMPFAIL)

    async def _replace_unusable_pods(self, controller: Controller, terminal: Terminal) -> None:
        handled, limit, last_error = 0, node_pods.max_extra_pods(self._pods), ""
        while True:
            began_s = time.thread_time()
            unusable = node_pods.unusable_pods(controller.status(0))
            pause_s = STATUS_SLEEP_FACTOR * (time.thread_time() - began_s)
            problem = f"the limit of {limit} added pods is reached" if unusable > limit else ""
            if unusable > handled:
                count = self._pods + min(unusable, limit)
                try:
                    if await asyncio.to_thread(node_pods.grow, self._api, self._name, count):
                        terminal.log_line(
                            f"growing to {count} node pods to replace quarantined or drained slots"
                        )
                    if unusable > limit:
                        terminal.log_line(f"no more pods are added: the limit is {limit}", "warning")
                    handled = unusable
                except ApiError as error:
                    if str(error) != last_error:
                        terminal.log_line(f"cannot add a node pod: {error}", "warning")
                    last_error, pause_s = str(error), max(pause_s, RETRY_S)
                    problem = last_error
            controller.node_requests = [{"id": "", "state": "rejected", "detail": problem}] if problem else []
            await tick(POLL_S, pause_s)
