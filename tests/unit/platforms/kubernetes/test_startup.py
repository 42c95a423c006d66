"""Judging a job's start from its pods."""

from __future__ import annotations

from typing import Any

from keepstep.platforms.kubernetes.manifests import COMPONENT_LABEL
from keepstep.platforms.kubernetes.startup import Startup, judge_startup


def pod(component: str, phase: str = "Running", **state: Any) -> dict[str, Any]:
    return {
        "metadata": {"name": "p", "labels": {COMPONENT_LABEL: component}},
        "spec": {"nodeName": "n0"},
        "status": {"phase": phase, "containerStatuses": [{"name": component, "state": state}]},
    }


def unscheduled(**status: Any) -> dict[str, Any]:
    message = "0/2 nodes are available: 2 Insufficient nvidia.com/gpu. preemption: 0/2 nodes are available."
    conditions = [{"type": "PodScheduled", "status": "False", "message": message}]
    return {**pod("node"), "spec": {}, "status": {"phase": "Pending", "conditions": conditions, **status}}


def test_failure_of_a_container_that_a_template_named_is_seen() -> None:
    node = pod("node", "Pending", waiting={"reason": "InvalidImageName"})
    node["spec"]["containers"] = [{"name": "pytorch", "command": ["keepstep", "agent"]}]
    node["status"]["containerStatuses"][0]["name"] = "pytorch"
    assert judge_startup([pod("controller"), node], 1).permanent


def test_unschedulable_pod_is_an_obstacle_only_if_ranks_need_it() -> None:
    pods = [pod("controller"), pod("node"), unscheduled()]
    reason = "cannot be scheduled: 0/2 nodes are available: 2 Insufficient nvidia.com/gpu"
    assert judge_startup(pods, 2) == Startup(obstacle=f"1 of 2 node pods {reason}")
    assert judge_startup(pods, 1) == Startup(started=True, spare_obstacle=reason)


def test_pods_that_pull_their_image_or_preempt_only_need_time() -> None:
    pulling = pod("node", "Pending", waiting={"reason": "ContainerCreating"})
    assert judge_startup([pod("controller"), pulling, unscheduled(nominatedNodeName="n1")], 2) == Startup()


def test_failed_pull_may_recover_but_a_missing_command_cannot() -> None:
    pull = pod("controller", "Pending", waiting={"reason": "ErrImagePull", "message": "not found"})
    assert judge_startup([pull], 1) == Startup(
        obstacle="the controller's pod cannot start: ErrImagePull: not found"
    )
    assert judge_startup(
        [pod("controller", "Failed", terminated={"reason": "StartError", "exitCode": 128})], 1
    ).permanent


def test_exceeded_quota_may_recover_but_other_refusals_cannot() -> None:
    quota = judge_startup([pod("controller")], 1, 'pods "p" is forbidden: exceeded quota: gpus')
    assert "exceeded quota" in quota.obstacle and not quota.permanent
    assert judge_startup([], 1, 'pods "p" is forbidden: violates PodSecurity').permanent


def test_job_that_has_already_ended_is_not_an_obstacle() -> None:
    assert judge_startup([pod("controller", "Succeeded")], 1) == Startup(started=True)
    failed = pod("controller", "Failed", terminated={"exitCode": 3, "message": "no such policy\n"})
    assert judge_startup([failed], 1) == Startup(failure="no such policy")
