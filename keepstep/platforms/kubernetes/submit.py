"""Create a job's objects and wait for its pods. A job that cannot start is removed again."""

from __future__ import annotations

import contextlib
import copy
import secrets
import shlex
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from keepstep.errors import KeepstepError
from keepstep.ledger.rundir import new_token
from keepstep.platforms.api import SchedulerError, Submission
from keepstep.platforms.kubernetes.kubectl import Kubectl, selector_flag
from keepstep.platforms.kubernetes.manifests import TOKEN_KEY, Manifest, nodes_job, queue_of, selector
from keepstep.platforms.kubernetes.startup import Startup, judge_startup

# Tells this submission's objects from those of a concurrent one with the same name.
SUBMISSION_LABEL = "keepstep-submission"
POLL_S = 1.0
REMOVAL_TIMEOUT_S = 30.0
_RBAC_KINDS = ("ServiceAccount", "Role", "RoleBinding")


def submit(
    job: Submission,
    manifests: Sequence[Manifest],
    kubectl: Kubectl,
    wait_s: float,
    note: Callable[[str], None],
    *,
    strict: bool = False,
) -> Startup:
    """Create the objects, and wait up to `wait_s` seconds for the job to start. `note` reports progress.

    With `strict`, a field that the server does not know is an error. It would otherwise be dropped.

    Raises:
        SchedulerError: If the job was rejected or cannot start. Nothing is left in the cluster.
    """
    own = {SUBMISSION_LABEL: secrets.token_hex(8)}
    objects = copy.deepcopy(list(manifests))
    for one in objects:
        one["metadata"]["labels"] |= own
        if one["kind"] == "Job":
            one["spec"]["template"]["metadata"]["labels"] |= own
    _check_accepted(job, objects, kubectl)
    if strict:
        kubectl.create(
            [one for one in objects if one["kind"] == "Job"], "--dry-run=server", "--validate=strict"
        )
    try:
        jobs = _create(objects, kubectl, own)
        return _wait(job, jobs, kubectl, own, wait_s, note) if wait_s else Startup()
    except BaseException as error:
        left = _remove(job, objects, kubectl, own)
        if isinstance(error, KeepstepError):
            raise SchedulerError(f"{error}; {left or 'the job was removed'}") from None
        note(left or "the job was removed")
        raise


def _check_accepted(job: Submission, objects: Sequence[Manifest], kubectl: Kubectl) -> None:
    """Have the server check permissions, names and fields without creating anything."""
    try:
        # Only an administrator may bind a Role that does not exist yet.
        kubectl.create([one for one in objects if one["kind"] != "RoleBinding"], "--dry-run=server")
    except SchedulerError as error:
        if "already exists" not in str(error):
            raise
        raise SchedulerError(f"{error}: choose another --name, or delete the earlier job") from None
    try:
        kubectl.run("auth", "can-i", "delete", f"jobs.batch/{job.name}")
    except SchedulerError as error:
        if error.timed_out:
            raise
        raise SchedulerError("you may create Jobs but not delete them: ask for that permission too") from None


def _create(objects: Sequence[Manifest], kubectl: Kubectl, own: dict[str, str]) -> dict[str, Manifest]:
    """Create the controller's Job first, as the owner of the rest, and start it last. Return the Jobs by name."""
    controller, claim, *others = objects
    controller["spec"]["suspend"] = True
    by_job = _owner(controller, kubectl.create([controller]))
    claim["metadata"]["ownerReferences"] = by_job
    by_claim = _owner(claim, kubectl.create([claim]))
    for one in others:
        # A claim outlives the pod that mounts it. So the controller keeps its API access while it terminates,
        # and can tell a deleted job from an eviction.
        one["metadata"]["ownerReferences"] = by_claim if one["kind"] in _RBAC_KINDS else by_job
        if one["kind"] == "Secret":
            one["stringData"] = {TOKEN_KEY: new_token()}
    *supporting, nodes = others
    kubectl.create(supporting)
    kubectl.create([nodes])
    name = controller["metadata"]["name"]
    jobs = {one["metadata"]["name"]: one for one in kubectl.items("jobs.batch", selector_flag(own))}
    if not queue_of(jobs.get(name, controller)):
        kubectl.run("patch", f"jobs.batch/{name}", "--type=merge", '--patch={"spec":{"suspend":false}}')
    return jobs


def _owner(manifest: Manifest, uid: str) -> list[dict[str, str]]:
    kind = {key: manifest[key] for key in ("apiVersion", "kind")}
    return [{**kind, "name": manifest["metadata"]["name"], "uid": uid}]


def _wait(
    job: Submission,
    jobs: dict[str, Manifest],
    kubectl: Kubectl,
    own: dict[str, str],
    wait_s: float,
    note: Callable[[str], None],
) -> Startup:
    note(f"waiting up to {wait_s:g} s for the pods of job {job.name}")
    until_s = time.monotonic() + wait_s
    queue = next(filter(None, map(queue_of, jobs.values())), "")
    has_setup = bool(jobs.keys() - {job.name, nodes_job(job.name)})
    while True:
        late = time.monotonic() >= until_s
        try:
            pods = kubectl.items("pods", selector_flag(own))
        except SchedulerError as error:
            if late or "(Forbidden)" in error.stderr:  # the job itself may be healthy
                note(f"cannot tell whether the job has started: {error}")
                return Startup()
        else:
            refusal = _rejection_reason(kubectl, jobs) if len(pods) <= job.nodes + has_setup else None
            startup = judge_startup(pods, job.nodes, refusal or "", has_setup=has_setup)
            if startup.permanent:
                raise SchedulerError(startup.obstacle)
            if startup.obstacle and late and queue:
                return replace(startup, queue=queue)
            if startup.obstacle and late:
                raise SchedulerError(
                    f"after {wait_s:g} s, {startup.obstacle} (raise --wait, or leave it queued with --wait 0)"
                )
            if startup.started or startup.failure or late:
                return startup
        time.sleep(POLL_S)


def _rejection_reason(kubectl: Kubectl, jobs: dict[str, Manifest]) -> str | None:
    """Return why the server refused to create a pod, for example because of a quota, or None."""
    with contextlib.suppress(SchedulerError):
        if events := kubectl.items("events", "--field-selector=reason=FailedCreate,involvedObject.kind=Job"):
            uids = {one["metadata"]["uid"] for one in jobs.values()}
            messages = [one["message"] for one in events if one["involvedObject"].get("uid") in uids]
            # Kueue may start the controller's Job just before its account is created.
            early = tuple(f'serviceaccount "{name}" not found' for name in jobs)
            messages = [message for message in messages if not message.endswith(early)]
            return str(messages[-1]).removeprefix("Error creating: ") if messages else None
    return None


def _remove(job: Submission, objects: Sequence[Manifest], kubectl: Kubectl, own: dict[str, str]) -> str:
    """Delete the Jobs, and give the garbage collector time for the rest. Return what the user must do, or ""."""
    try:
        kubectl.run("delete", "jobs.batch", selector_flag(selector(job.name) | own), "--wait=false")
    except SchedulerError:
        command = shlex.join([*kubectl.command, "delete", "job", job.name])
        return f"the job could not be removed: run {command}"
    until_s = time.monotonic() + REMOVAL_TIMEOUT_S
    # Not the Secret, which a user may be allowed to create but not to read.
    named = [f"{one['kind']}/{one['metadata']['name']}" for one in objects if one["kind"] != "Secret"]
    with contextlib.suppress(SchedulerError):
        while (
            kubectl.run("get", "--ignore-not-found", "--output=name", *named) and time.monotonic() < until_s
        ):
            time.sleep(POLL_S / 2)
    return ""
