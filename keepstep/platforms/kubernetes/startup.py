"""Judge from a submitted job's pods whether it has started, and if not, why."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from keepstep.exit_codes import EXIT_JOB_FAILED
from keepstep.platforms.kubernetes.manifests import AGENT_COMMAND, COMPONENT_LABEL, SETUP, Manifest
from keepstep.platforms.kubernetes.options import CONTROLLER, NODE

_CREATING = ("ContainerCreating", "PodInitializing")
_PERMANENT = ("InvalidImageName", "ErrImageNeverPull", "StartError", "ContainerCannotRun")


@dataclass(frozen=True, slots=True, kw_only=True)
class Startup:
    """The progress of a job's start.

    Attributes:
        started: Whether the controller and enough nodes for all ranks are running, or the job has finished.
        failure: The controller's last output, if the job has already failed.
        obstacle: Why the job cannot start now. Empty if its pods only need more time.
        permanent: Whether waiting cannot remove the obstacle.
        spare_obstacle: Why a pod that the ranks do not need cannot start.
        queue: The Kueue queue in which the job is left waiting.
    """

    started: bool = False
    failure: str = ""
    obstacle: str = ""
    permanent: bool = False
    spare_obstacle: str = ""
    queue: str = ""


def judge_startup(
    pods: Sequence[Manifest], nodes: int, refusal: str = "", *, has_setup: bool = False
) -> Startup:
    """Judge a job that needs `nodes` node pods. `refusal` is the Job controller's reason for a missing pod."""
    controllers, setups, agents = (
        [pod for pod in pods if pod["metadata"]["labels"].get(COMPONENT_LABEL) == component]
        for component in (CONTROLLER, SETUP, NODE)
    )
    for pod in controllers:
        exited = _container_state(pod, "terminated")
        if _phase(pod) == "Succeeded":
            return Startup(started=True)
        if exited.get("exitCode") == EXIT_JOB_FAILED:
            return Startup(failure=(exited.get("message") or "").strip() or "the controller has exited")
    needs = (
        (controllers, 1, "the controller's pod"),
        (setups, int(has_setup), "the setup pod"),
        (agents, nodes, "{} of " + f"{nodes} node pods"),
    )
    spare_obstacle = next(filter(None, map(_why_not_starting, agents)), "")
    if all(
        sum(_phase(pod) in ("Running", "Succeeded") for pod in group) >= needed for group, needed, _ in needs
    ):
        return Startup(started=True, spare_obstacle=spare_obstacle)
    for pod in pods:
        if _container_problem(pod).get("reason") in _PERMANENT:
            return Startup(obstacle=f"pod {pod['metadata']['name']} {_why_not_starting(pod)}", permanent=True)
    for group, needed, subject in needs:
        reasons = [_why_not_starting(pod) for pod in group]
        if (missing := needed - reasons.count(None)) > 0:
            absent = f"could not be created: {refusal}" if refusal else "did not appear"
            reason = next(filter(None, reasons), absent)
            return Startup(
                obstacle=f"{subject.format(missing)} {reason}",
                permanent=reason == absent and "is forbidden" in refusal and "exceeded quota" not in refusal,
            )
    return Startup(spare_obstacle=spare_obstacle)


def _why_not_starting(pod: Manifest) -> str | None:
    """Return why the pod is neither running nor being started on a machine, or None."""
    status = pod.get("status", {})
    if not pod["spec"].get("nodeName"):
        if status.get("nominatedNodeName"):
            return None  # the pods that it preempts are terminating
        conditions = (one for one in status.get("conditions", ()) if one["type"] == "PodScheduled")
        message = next((one.get("message") for one in conditions), "") or "no scheduler has looked at it"
        return f"cannot be scheduled: {message.partition(' preemption: ')[0].rstrip('. ')}"
    if problem := _container_problem(pod):
        details = (problem.get("reason"), (problem.get("message") or "").strip().rpartition("\n")[2])
        return "cannot start: " + ": ".join(filter(None, details))
    return f"has failed: {status.get('message') or 'no reason given'}" if _phase(pod) == "Failed" else None


def _container_problem(pod: Manifest) -> dict[str, Any]:
    waiting, exited = _container_state(pod, "waiting"), _container_state(pod, "terminated")
    if waiting and waiting.get("reason") not in _CREATING:
        return waiting
    return exited if exited.get("exitCode") else {}


def _container_state(pod: Manifest, kind: str) -> dict[str, Any]:
    """Return the state of Keepstep's container if it is of this kind. Webhooks may have added others."""
    statuses = pod.get("status", {}).get("containerStatuses", ())
    names = [CONTROLLER, SETUP, NODE]
    for container in pod["spec"].get("containers", ()):
        if container.get("command") == AGENT_COMMAND:  # a template may have named it
            names = [container["name"]]
    own: Manifest = next((status for status in statuses if status["name"] in names), {})
    return dict(own.get("state", {}).get(kind, {}))


def _phase(pod: Manifest) -> str:
    return str(pod.get("status", {}).get("phase", ""))
