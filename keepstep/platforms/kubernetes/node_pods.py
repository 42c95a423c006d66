"""Manage the Indexed Job that runs the agents: add pods for quarantined machines, and end it with the job.

A Job's pod template cannot change, and keeping pods off a machine by a taint would need cluster-wide
permissions. So the pod on a quarantined machine stays, without workers, and its anti-affinity keeps the job's
other pods away. The Job grows by one pod to make up for it.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any

from keepstep.core.state.nodes import AgentConnectionState
from keepstep.platforms.kubernetes.api import ApiError, JobsApi
from keepstep.platforms.kubernetes.manifests import nodes_job, queue_of

EXIT_TIMEOUT_S = 30.0
SETTLE_S = 5.0  # a pod stops being ready some time before the kubelet reports its result
POLL_S = 0.5


def unusable_pods(status: Mapping[str, Any]) -> int:
    """Return how many pods' worth of slots are quarantined or drained, given the controller's status.

    Pods that are terminating or lost do not count, because the Job replaces them.
    """
    quarantined = Counter(place["node"] for place in status["kept_out"])
    unusable = slots = 0
    for node in status["nodes"]:
        name = node["node"]
        if node["state"] == AgentConnectionState.CONNECTED and name not in status["leaving"]:
            unusable += node["slots"] if name in status["draining"] else quarantined[name]
            slots = max(slots, node["slots"])
    return math.ceil(unusable / slots) if slots else 0


def max_extra_pods(submitted: int) -> int:
    """Return the limit of added pods. A fault in the image or the policy must not claim the whole cluster."""
    return max(2, submitted // 4)


def grow(api: JobsApi, name: str, count: int) -> bool:
    """Raise the number of node pods to `count`, and return whether it was lower. Raises ApiError.

    The number never falls, because Kubernetes would remove the highest index, which may run ranks.
    """
    job = api.get(nodes_job(name))
    if job is None or job["spec"]["completions"] >= count:
        return False
    if queue := queue_of(job):
        raise ApiError(f"Kueue would stop a Job that grows in queue {queue}: submit with more --spare-nodes")
    api.patch_spec(nodes_job(name), {"completions": count, "parallelism": count})
    return True


def is_suspended(api: JobsApi, name: str) -> bool:
    """Return whether the node pods are known to be held back, as they are in a queue."""
    try:
        job = api.get(nodes_job(name))
    except ApiError:
        return False
    return job is not None and bool(job["spec"].get("suspend"))


def end_node_pods(api: JobsApi, name: str, *, succeeded: bool) -> None:
    """Keep the Job from starting more pods, now that the training job has ended. Raises ApiError.

    Ending a Job deletes its active pods and their logs, so the agents get time to exit first.
    """
    ready_s = began_s = time.monotonic()
    while True:
        job, now_s = api.get(nodes_job(name)), time.monotonic()
        if job is None:
            return
        status = job.get("status", {})
        ready_s = now_s if status.get("ready") else ready_s
        if not status.get("active") or now_s - ready_s >= SETTLE_S or now_s - began_s >= EXIT_TIMEOUT_S:
            break
        time.sleep(POLL_S)
    done = status.get("succeeded", 0) + len(status.get("uncountedTerminatedPods", {}).get("succeeded", ()))
    if done < job["spec"]["completions"]:
        suspend = succeeded and not queue_of(job)  # Kueue would resume the Job, and keep its quota
        api.patch_spec(nodes_job(name), {"suspend": True} if suspend else {"activeDeadlineSeconds": 1})
