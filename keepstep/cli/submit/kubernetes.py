"""The `keepstep submit kubernetes` command."""

from __future__ import annotations

import math
import shlex
from typing import Annotated, Any

import click

from keepstep.cli.declaration import Option
from keepstep.cli.output import echo, echo_document, warn
from keepstep.cli.submit.options import Script, ScriptArgs, resolve_submission
from keepstep.config import parsers
from keepstep.errors import KeepstepError, UsageError

MIN_MEMORY_BYTES = 1 << 20


def _option(flag: str, metavar: str, description: str) -> Any:
    return Option(flag, metavar=metavar, help=description)


def kubernetes(
    ctx: click.Context,
    script: Script = None,
    args: ScriptArgs = None,
    image: Annotated[str, _option("--image", "IMAGE", "Container image with Keepstep and the script. Required, unless --pod-template has one.")] = "",
    namespace: Annotated[str, _option("--namespace", "NAME", "Namespace. [default: that of kubectl]")] = "",
    context: Annotated[str, _option("--context", "NAME", "Context in the kubeconfig. [default: the current one]")] = "",
    cpu: Annotated[str, _option("--cpu", "CORES", "CPU request of each node pod, such as 8 or 500m. [default: 1 per rank]")] = "",
    memory: Annotated[str, _option("--memory", "SIZE", "Memory request and limit of each node pod, such as 64GiB. [default: a request of 2GiB per rank]")] = "",
    priority_class: Annotated[str, _option("--priority-class", "NAME", "PriorityClass of the pods. They preempt pods of lower priority.")] = "",
    node_selector: Annotated[list[str] | None, _option("--node-selector", "KEY=VALUE", "Label that the machines must have. Repeatable.")] = None,
    volume: Annotated[list[str] | None, _option("--volume", "CLAIM:PATH[:ro]", "Mount an existing PersistentVolumeClaim in all pods. Repeatable.")] = None,
    resource: Annotated[list[str] | None, _option("--resource", "NAME=AMOUNT", "Further resource of each node pod, such as rdma/hca=1. Repeatable.")] = None,
    toleration: Annotated[list[str] | None, _option("--toleration", "TAINT", "Taint that all pods tolerate, as KEY=VALUE:EFFECT. VALUE and EFFECT are optional. Repeatable.")] = None,
    pod_label: Annotated[list[str] | None, _option("--pod-label", "KEY=VALUE", "Label of all pods and other objects. Repeatable.")] = None,
    pod_annotation: Annotated[list[str] | None, _option("--pod-annotation", "KEY=VALUE", "Annotation of the node pods, such as their Multus networks. Repeatable.")] = None,
    pod_template: Annotated[str, _option("--pod-template", "FILE", "YAML or JSON with a Pod, a Job, a PyTorchJob, or only some fields of the pods. It also gives defaults for the options.")] = "",
    queue: Annotated[str, _option("--queue", "NAME", "Kueue LocalQueue that admits the node pods.")] = "",
    env: Annotated[list[str] | None, _option("--env", "KEY=VALUE", "Environment variable for all pods. Repeatable.")] = None,
    env_from_secret: Annotated[list[str] | None, _option("--env-from-secret", "NAME", "Secret whose keys become environment variables. Repeatable.")] = None,
    image_pull_secret: Annotated[str, _option("--image-pull-secret", "NAME", "Secret with the registry's credentials.")] = "",
    service_account: Annotated[str, _option("--service-account", "NAME", "Service account of the node pods. [default: no API access]")] = "",
    storage_class: Annotated[str, _option("--storage-class", "NAME", "StorageClass of the controller's volume. [default: the cluster's]")] = "",
    run_as_user: Annotated[str, _option("--run-as-user", "UID", "User and group ID of the containers. [default: 1000]")] = "",
    grace_period: Annotated[str, _option("--grace-period", "DURATION", "Time that an evicted pod has to migrate its ranks and exit. [default: 5min]")] = "",
    wait: Annotated[str, _option("--wait", "DURATION", "How long the pods may take to be scheduled before the job is removed; 0 leaves it queued. [default: 2min]")] = "2min",
) -> None:  # fmt: skip
    """Submit a job to Kubernetes.

    Creates a Job for the controller, an Indexed Job with one pod per node, and the objects that they need,
    through kubectl. SCRIPT is a path in the image. `kubectl delete job NAME` removes everything.
    """
    from keepstep.platforms.kubernetes import options
    from keepstep.platforms.kubernetes.kubectl import Kubectl
    from keepstep.platforms.kubernetes.manifests import RUN_DIRECTORY, build_manifests
    from keepstep.platforms.kubernetes.pod_template import PodTemplates, read_pod_templates
    from keepstep.platforms.kubernetes.submit import submit

    templates = read_pod_templates(pod_template) if pod_template else PodTemplates()
    taken = _options_from_template(ctx, templates.options)
    ctx.obj |= {key: text for key, text in taken.items() if key not in ctx.params}
    image = taken.get("image", image)
    namespace = taken.get("namespace", namespace)
    run_as_user = taken.get("run_as_user", run_as_user)
    grace_period = taken.get("grace_period", grace_period) or "5min"
    default_user = None if templates.is_complete else options.DEFAULT_USER
    if taken:
        flags = (f"--{key.replace('_', '-')}={text}" for key, text in taken.items())
        warn(f"from {pod_template}: {shlex.join(flags)}")
    job = options.checked_submission(resolve_submission(ctx, script, args, shares_files=False))
    if not image:
        raise UsageError("--image is required before SCRIPT: keepstep submit kubernetes --image IMAGE SCRIPT")
    pods = options.PodOptions(
        image=image,
        namespace=namespace,
        cpu=cpu,
        memory_bytes=_parse("--memory", memory, _memory) if memory else 0,
        priority_class=priority_class,
        node_selector=options.parse_node_selector(node_selector or ()),
        volumes=options.parse_volumes(volume or ()),
        resources=options.parse_resources(resource or ()),
        tolerations=tuple(map(options.parse_toleration, toleration or ())),
        labels=options.parse_metadata("--pod-label", pod_label or ()),
        annotations=options.parse_metadata("--pod-annotation", pod_annotation or ()),
        queue=taken.get("queue", queue),
        templates=templates.by_component,
        has_complete_template=templates.is_complete,
        env=options.parse_env(env or ()),
        secrets=tuple(env_from_secret or ()),
        pull_secret=image_pull_secret,
        service_account=taken.get("service_account", service_account),
        storage_class=storage_class,
        user=_parse("--run-as-user", run_as_user, parsers.integer(0, 2**31 - 1))
        if run_as_user
        else default_user,
        grace_period_s=math.ceil(_parse("--grace-period", grace_period, parsers.positive_duration)),
    )
    wait_s = _parse("--wait", wait, parsers.duration)
    warnings = [f"{pod_template}: {text}" for text in templates.warnings]
    manifests = build_manifests(job, pods, warnings.append)
    if not job.gpus_per_node and "nproc_per_node" not in ctx.obj:
        options.warn_of_uncounted_accelerators(manifests[-1]["spec"]["template"]["spec"], warnings.append)
    for text in warnings:
        warn(f"warning: {text}")
    if job.dry_run:
        from keepstep.platforms.kubernetes.dry_run import as_yaml

        echo_document(as_yaml(manifests))
        return
    kubectl = Kubectl(namespace, context)
    startup = submit(job, manifests, kubectl, wait_s, warn, strict=bool(pod_template))
    prefix, name = shlex.join(kubectl.command), job.name
    if startup.failure:
        raise KeepstepError(f"job {name} has failed: see {prefix} logs job/{name}\n{startup.failure}")
    if startup.queue:
        warn(
            f"the job stays in queue {startup.queue}; so far, {startup.obstacle}: see {prefix} get workloads"
        )
    if startup.spare_obstacle:
        warn(f"warning: a spare node is missing, because its pod {startup.spare_obstacle}")
    echo(
        f"job {name} {'has started' if startup.started else 'was submitted'}",
        f"  logs:    {prefix} logs --follow job/{name}",
        f"  status:  {prefix} exec job/{name} -- keepstep status --run {RUN_DIRECTORY}",
        f"  delete:  {prefix} delete job {name}",
    )


def _options_from_template(ctx: click.Context, implied: dict[str, str]) -> dict[str, str]:
    """Return those of a template's options that the command line does not set."""
    given = {*ctx.obj, *(key for key, value in ctx.params.items() if value)}
    if "nnodes" in given:
        given.add("nodes")
    if "gpus_per_node" in given:  # the template's ranks were meant for its own number of GPUs
        given.add("nproc_per_node")
    return {key: text for key, text in implied.items() if key not in given}


def _memory(text: str) -> int:
    size_bytes = parsers.size(text)
    if size_bytes < MIN_MEMORY_BYTES:
        raise ValueError("must be at least 1MiB: give a unit, such as 64GiB")
    return size_bytes


def _parse(flag: str, text: str, parse: parsers.Parse) -> Any:
    try:
        return parse(text)
    except ValueError as error:
        raise UsageError(f"{flag} {error}") from None
