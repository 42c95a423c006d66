"""The Kubernetes objects of one job.

The Job NAME runs the controller, and its result is the job's. The Indexed Job NAME-nodes runs one agent per
machine. Those pods are interchangeable: the first to join get the ranks, and later ones hold spares.

The controller's new volume needs `fsGroup` to become writable, which makes the kubelet change every file in all
of a pod's volumes. So if the controller mounts the user's, the Job NAME-setup mounts the new one alone.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from typing import Any

from keepstep.exit_codes import EXIT_JOB_FAILED, EXIT_TEMPFAIL
from keepstep.platforms.api import Submission
from keepstep.platforms.kubernetes.options import (
    CONTROLLER,
    DEFAULT_USER,
    GPU,
    KUEUE_PREFIX,
    NODE,
    POD_FIELDS,
    QUEUE_LABEL,
    SHARED_MEMORY,
    STATE_DIRECTORY,
    STATE_VOLUME,
    PodOptions,
    check_checkpoint_volume,
)
from keepstep.platforms.kubernetes.pod_merge import drop_contradicted_defaults, merged, shared_with_controller
from keepstep.platforms.scheduler_variables import SCHEDULER_VARIABLE, SchedulerVariables

Manifest = dict[str, Any]

PORT = 29400
DASHBOARD_PORT = 29401  # on loopback, for kubectl port-forward
RUN_DIRECTORY = f"{STATE_DIRECTORY}/run"
INSTANCE_LABEL = "app.kubernetes.io/instance"
COMPONENT_LABEL = "app.kubernetes.io/component"
AGENT_COMMAND = ["keepstep", "agent"]
SETUP = "setup"
TOKEN_KEY = "token"
RANK_MEMORY_BYTES = 2 << 30  # the default request; a pod without requests is the first to be evicted
PLATFORM_LABELS = ("kubernetes.io/arch", "kubernetes.io/os")
LEDGER_SIZE = "10Gi"
CONTROLLER_RETRIES = 20
NODE_RETRIES = 100  # per index; evictions count too
UNREACHABLE_S = 60  # until a pod on a dead machine is replaced; the cluster's default is 300
SHUTDOWN_S = 40  # the end of the grace period, in which workers that did not migrate are stopped
# A new pod may wait for the Job's back-off (up to 10 min), a machine and its image.
PATIENCE = "30min"


def nodes_job(name: str) -> str:
    """Return the name of the Indexed Job that runs the agents."""
    return f"{name}-nodes"


def selector(name: str, component: str = "") -> dict[str, str]:
    """Return the labels of a job's objects, or of one kind of its pods."""
    labels = {"app.kubernetes.io/name": "keepstep", INSTANCE_LABEL: name}
    return {**labels, COMPONENT_LABEL: component} if component else labels


def queue_of(job: Manifest) -> str:
    """Return the Kueue queue that manages a Job, or "". Kueue itself adds the label of a default queue."""
    return str(job["metadata"].get("labels", {}).get(QUEUE_LABEL, ""))


def build_manifests(job: Submission, pods: PodOptions, warn: Callable[[str], None]) -> list[Manifest]:
    """Return all objects, the controller's Job first and the nodes' last. The Secret is still empty.

    Raises:
        UsageError: If the checkpoints would not outlive the pods.
    """
    name = job.name

    def manifest(version: str, kind: str, own_name: str = name, **fields: Any) -> Manifest:
        metadata = _present(name=own_name, namespace=pods.namespace, labels=_labels(job, pods))
        return {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}

    def job_manifest(own_name: str, spec: Manifest) -> Manifest:
        # Kueue reads its labels from the Job, and starts the Job once it is admitted.
        result, labels = (
            manifest("batch/v1", "Job", own_name, spec=spec),
            spec["template"]["metadata"]["labels"],
        )
        result["metadata"]["labels"] |= {
            key: labels.pop(key) for key in [*labels] if key.startswith(KUEUE_PREFIX)
        }
        if queue_of(result):
            spec["suspend"] = True
        return result

    nodes = _nodes_job(job, pods)
    check_checkpoint_volume(job, nodes["template"]["spec"], warn)
    _warn_about_ownership(pods, nodes["template"]["spec"]["securityContext"], warn)
    controller = _controller_job(job, pods, nodes["template"]["spec"].get("nodeSelector", {}), warn)
    template, setup = controller["template"], []
    ownership = {
        "fsGroup": DEFAULT_USER if pods.user is None else pods.user,
        "fsGroupChangePolicy": "OnRootMismatch",
    }
    security = ownership | template["spec"]["securityContext"]
    if len(template["spec"]["volumes"]) > 1:
        setup = [job_manifest(f"{name}-{SETUP}", _setup_job(job, template, security))]
        _join_group(template["spec"], security["fsGroup"])
    else:
        template["spec"]["securityContext"] = security
    rbac = "rbac.authorization.k8s.io"
    jobs = {"apiGroups": ["batch"], "resources": ["jobs"]}
    claim = _present(
        accessModes=["ReadWriteOnce"],
        storageClassName=pods.storage_class,
        resources={"requests": {"storage": LEDGER_SIZE}},
    )
    service = {
        "clusterIP": "None",
        "publishNotReadyAddresses": True,
        "selector": selector(name, CONTROLLER),
        "ports": [{"name": CONTROLLER, "port": PORT}],
    }
    budget = {
        # Without spares, one pod at a time can still migrate to its own replacement.
        "minAvailable": job.nodes if job.spare_nodes else job.nodes - 1,
        "selector": {"matchLabels": selector(name, NODE)},
    }
    return [
        job_manifest(name, controller),
        manifest("v1", "PersistentVolumeClaim", spec=claim),
        manifest("v1", "Secret", type="Opaque"),
        manifest("v1", "Service", spec=service),
        manifest("v1", "ServiceAccount"),
        manifest(
            f"{rbac}/v1",
            "Role",
            rules=[
                {**jobs, "resourceNames": [name], "verbs": ["get"]},
                {**jobs, "resourceNames": [nodes_job(name)], "verbs": ["get", "patch"]},
            ],
        ),
        manifest(
            f"{rbac}/v1",
            "RoleBinding",
            roleRef={"apiGroup": rbac, "kind": "Role", "name": name},
            subjects=[{"kind": "ServiceAccount", "name": template["spec"].get("serviceAccountName", name)}],
        ),
        manifest("policy/v1", "PodDisruptionBudget", spec=budget),
        *setup,
        job_manifest(nodes_job(name), nodes),
    ]


def _warn_about_ownership(pods: PodOptions, security: Manifest, warn: Callable[[str], None]) -> None:
    """Warn about writable claims if the pods have only a user, which may not be that of the files."""
    claims = sorted({claim for claim, read_only in pods.volumes.values() if not read_only})
    if claims and pods.user and not security.keys() & {"fsGroup", "supplementalGroups"}:
        warn(
            f"user {pods.user} cannot write to --volume {', '.join(claims)} if it belongs to root, as new claims "
            "often do. To change the group of its files, add a --pod-template with "
            f"spec: {{securityContext: {{fsGroup: {pods.user}}}}}"
        )


def _join_group(pod: Manifest, group: int) -> None:
    """Make the pod's user a member of the group that owns the controller's volume."""
    security = pod["securityContext"]
    if (security | pod["containers"][0]["securityContext"]).get("runAsGroup") != group:
        security["supplementalGroups"] = merged(security.get("supplementalGroups"), [group])


def _controller_job(
    job: Submission, pods: PodOptions, node_selector: Mapping[str, str], warn: Callable[[str], None]
) -> Manifest:
    arguments = [
        "--bind=$(POD_IP)",
        f"--job={job.name}",
        f"--kubernetes-pods={job.nodes + job.spare_nodes}",
        f"--log-dir={RUN_DIRECTORY}",
        "--takeover-timeout=0",
        *map(_literal, (*job.flags_for("controller"), "--", job.script, *job.args)),
    ]
    defaults = {"KEEPSTEP_SPARE_TIMEOUT": PATIENCE, "KEEPSTEP_DASHBOARD": str(DASHBOARD_PORT)}
    pod = _pod(
        job,
        pods,
        CONTROLLER,
        {
            "command": ["keepstep", "controller"],
            "args": arguments,
            "env": _env(job, pods, "POD_IP", defaults),
            "ports": [{"name": CONTROLLER, "containerPort": PORT}],
        },
        {STATE_DIRECTORY: {"name": STATE_VOLUME, "persistentVolumeClaim": {"claimName": job.name}}},
    )
    share = shared_with_controller(job, pods)
    pod["serviceAccountName"] = job.name
    has_own_account = "serviceAccountName" in pods.templates.get(CONTROLLER, {}).get("spec", {})
    # Every pod of the namespace may have the account `default`, so that one must not get the controller's Role.
    if share.account_users and pods.service_account not in ("", "default") and not has_own_account:
        pod["serviceAccountName"] = pods.service_account
        warn(
            f"the controller uses the service account {pods.service_account} for {', '.join(share.account_users)}, "
            f"so that account may patch the Job {nodes_job(job.name)}"
        )
    pod["automountServiceAccountToken"] = True
    for volume in share.missing:
        warn(
            f"the controller cannot share the nodes' files in the volume {volume}: if it needs them, define a "
            f"volume of that name in a template for the container {CONTROLLER}"
        )
    # It runs the same image, but should not share a machine with ranks.
    pod |= _present(nodeSelector={key: node_selector[key] for key in PLATFORM_LABELS if key in node_selector})
    away = [{"weight": 100, "podAffinityTerm": _machines_of(job, NODE)}]
    pod["affinity"] = {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": away}}
    template = {"metadata": {"labels": _labels(job, pods, CONTROLLER)}, "spec": pod}
    template = merged(template, share.template)
    return {
        "backoffLimit": CONTROLLER_RETRIES,
        # With a failure policy, the next pod starts only after this one has exited: the ledger has one writer.
        "podFailurePolicy": {
            "rules": [
                {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [EXIT_JOB_FAILED]}},
                {"action": "Ignore", "onExitCodes": {"operator": "In", "values": [EXIT_TEMPFAIL]}},
                {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
            ]
        },
        "template": _customised(template, pods, CONTROLLER, {"cpu": "500m", "memory": "512Mi"}),
    }


def _setup_job(job: Submission, controller: Manifest, security: Manifest) -> Manifest:
    """Return the Job that makes the controller's volume writable, given the controller's pod template."""
    pod, amounts = controller["spec"], {"cpu": "100m", "memory": "128Mi"}
    [container] = pod["containers"]
    # The volume is attached to one machine at a time.
    beside = {"requiredDuringSchedulingIgnoredDuringExecution": [_machines_of(job, CONTROLLER)]}
    spec = {
        **{key: pod[key] for key in ("tolerations", "imagePullSecrets", "priorityClassName") if key in pod},
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "securityContext": security,
        "affinity": {"podAffinity": beside},
        "containers": [
            {
                "name": SETUP,
                "image": container["image"],
                "command": ["keepstep", "--version"],
                "resources": {"requests": amounts, "limits": amounts},
                "securityContext": container.get("securityContext", {}),
                "volumeMounts": container["volumeMounts"][:1],
            }
        ],
        "volumes": pod["volumes"][:1],
    }
    labels = controller["metadata"]["labels"] | selector(job.name, SETUP)
    return {"template": {"metadata": {"labels": labels}, "spec": spec}}


def _nodes_job(job: Submission, pods: PodOptions) -> Manifest:
    arguments = [
        f"--join={job.name}:{PORT}",
        "--kubernetes-node=$(POD_NODE)",
        f"--log-dir={RUN_DIRECTORY}",
        *([] if job.value_of("slots") else [f"--slots={job.ranks_per_node}"]),
        *map(_literal, job.flags_for("agent")),
    ]
    defaults = {
        "KEEPSTEP_DRAIN_GRACE": f"{max(pods.grace_period_s - SHUTDOWN_S, pods.grace_period_s / 2):.1f}s",
        "KEEPSTEP_JOIN_TIMEOUT": PATIENCE,
        "USER": "keepstep",  # torch needs a user name, and the image may have none for this UID
        SCHEDULER_VARIABLE: SchedulerVariables(strides=dict.fromkeys(_index_variables(pods), 1)).encode(),
    }
    if pods.service_account:  # the `kubernetes` health source works if the account may read nodes
        defaults["NODE_NAME"] = "$(POD_NODE)"
    limits = _present(memory=_quantity(pods.memory_bytes), **{GPU: job.gpus_per_node}, **pods.resources)
    pod = _pod(
        job,
        pods,
        NODE,
        {
            "command": list(AGENT_COMMAND),
            "args": arguments,
            "env": _env(job, pods, "POD_NODE", defaults),
            "resources": _present(requests=_present(cpu=pods.cpu, **limits), limits=limits),
        },
        {
            STATE_DIRECTORY: {"name": STATE_VOLUME, "emptyDir": {}},
            SHARED_MEMORY: {"name": "shm", "emptyDir": {"medium": "Memory"}},
        },
    )
    pod |= _present(serviceAccountName=pods.service_account, nodeSelector=dict(pods.node_selector))
    if not pods.has_complete_template:
        pod["automountServiceAccountToken"] = bool(pods.service_account)
    pod["shareProcessNamespace"] = True  # the pause container then reaps the children of killed workers
    # Agents are named after their machines, and a spare beside its rank would fail with it.
    apart = [_machines_of(job, NODE)]
    pod["affinity"] = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": apart}}
    pod["tolerations"] = [
        *pod.get("tolerations", ()),
        *(
            {"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": UNREACHABLE_S}
            for key in ("node.kubernetes.io/unreachable", "node.kubernetes.io/not-ready")
        ),
    ]
    if pods.resources and not pods.user:  # RDMA locks memory. A capability has no effect for other users.
        pod["containers"][0]["securityContext"].setdefault("capabilities", {})["add"] = ["IPC_LOCK"]
    labels = {**pods.labels, **_present(**{QUEUE_LABEL: pods.queue}), **selector(job.name, NODE)}
    template = {"metadata": _present(labels=labels, annotations=dict(pods.annotations)), "spec": pod}
    requests = {"cpu": str(job.ranks_per_node), "memory": _quantity(job.ranks_per_node * RANK_MEMORY_BYTES)}
    count = job.nodes + job.spare_nodes
    return {
        "completionMode": "Indexed",
        "completions": count,
        "parallelism": count,
        "backoffLimitPerIndex": NODE_RETRIES,
        # A failure policy would delay the replacement until the old pod has exited. A draining pod could then
        # not migrate to it, and a pod on a dead machine would never be replaced.
        "podReplacementPolicy": "TerminatingOrFailed",
        "template": _customised(template, pods, NODE, requests),
    }


def _index_variables(pods: PodOptions) -> list[str]:
    """Return the variables that hold a node pod's index. Ranks get their GROUP_RANK there instead."""
    names = ["JOB_COMPLETION_INDEX"]
    [container] = pods.templates.get(NODE, {}).get("spec", {}).get("containers", [{}])
    for variable in container.get("env") or ():
        is_copy = variable.get("value") in [f"$({name})" for name in names]
        if is_copy or "batch.kubernetes.io/job-completion-index" in str(variable.get("valueFrom")):
            names.append(variable["name"])
    return names


def _customised(
    template: Manifest, pods: PodOptions, component: str, requests: Mapping[str, str]
) -> Manifest:
    """Apply the user's pod template, and then the default `requests` for resources that have no amount."""
    patch = pods.templates.get(component, {})
    [container] = patch.get("spec", {}).get("containers", [{}])
    # An option's request must not exceed the template's limit. Without a request, the limit is requested.
    generated = template["spec"]["containers"][0].get("resources", {}).get("requests", {})
    for name, limit in container.get("resources", {}).get("limits", {}).items():
        must_equal_limit = name not in ("cpu", "memory", "ephemeral-storage")
        if name in generated and (must_equal_limit or _amount(generated[name]) > _amount(limit)):
            del generated[name]
    template = merged(template, patch)
    pod = template["spec"]
    if pods.user is not None and pod["securityContext"].get("runAsUser") != pods.user:
        pod["containers"][0]["securityContext"].setdefault("runAsUser", pods.user)
    drop_contradicted_defaults(pod)
    if pod.get("resources"):  # the defaults could exceed these amounts, which are for the whole pod
        return template
    resources = pod["containers"][0].setdefault("resources", {})
    unlimited = {name: amount for name, amount in requests.items() if name not in resources.get("limits", {})}
    resources["requests"] = unlimited | resources.get("requests", {})
    return template


def _labels(job: Submission, pods: PodOptions, component: str = "") -> dict[str, str]:
    """Return the labels of anything but the node pods, which alone are queued."""
    labels = {key: value for key, value in pods.labels.items() if not key.startswith(KUEUE_PREFIX)}
    return labels | selector(job.name, component)


def _pod(
    job: Submission, pods: PodOptions, component: str, container: Manifest, own: Mapping[str, Manifest]
) -> Manifest:
    """Return what both kinds of pod share. `own` has the pod's own volumes by mount path."""
    mounts = [{"name": volume["name"], "mountPath": path} for path, volume in own.items()]
    claims: dict[str, Manifest] = {}  # one volume per claim, which may be mounted twice
    for path, (claim, read_only) in pods.volumes.items():
        source = _present(claimName=claim, readOnly=(claim, False) not in pods.volumes.values())
        volume = claims.setdefault(claim, {"name": f"volume-{len(claims)}", "persistentVolumeClaim": source})
        mounts.append(_present(name=volume["name"], mountPath=path, readOnly=read_only))
    gpu_taint = [{"key": GPU, "operator": "Exists", "effect": "NoSchedule"}] if job.gpus_per_node else []
    container = _present(
        name=component,
        image=pods.image,
        **container,
        envFrom=[{"secretRef": {"name": secret}} for secret in pods.secrets],
        volumeMounts=mounts,
        terminationMessagePolicy="FallbackToLogsOnError",
    )
    pod = _present(
        restartPolicy="Never",
        terminationGracePeriodSeconds=pods.grace_period_s,
        priorityClassName=pods.priority_class,
        imagePullSecrets=[{"name": pods.pull_secret}] if pods.pull_secret else [],
        tolerations=[*gpu_taint, *pods.tolerations],
        containers=[container],
        volumes=[*own.values(), *claims.values()],
    )
    pod["enableServiceLinks"] = False
    _set_security_defaults(pod, pods, component)
    return pod


def _set_security_defaults(pod: Manifest, pods: PodOptions, component: str) -> None:
    """Meet the `restricted` Pod Security level, unless a complete template may rely on what that forbids."""
    [container] = pod["containers"]
    pod["securityContext"] = {}
    container["securityContext"] = {}
    if not pods.has_complete_template:
        pod["securityContext"] = {
            "runAsNonRoot": pods.user != 0,
            "runAsUser": pods.user,
            "runAsGroup": pods.user,
        }
    elif component == NODE:
        return
    elif not pods.user:
        # Root needs its capabilities to reach the same files as on the nodes.
        spec = pods.templates[NODE]["spec"]
        security = spec.get("securityContext", {}) | spec["containers"][0].get("securityContext", {})
        if not security.get("runAsNonRoot"):
            return
    pod["securityContext"]["seccompProfile"] = {"type": "RuntimeDefault"}
    container["securityContext"] = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


def _env(job: Submission, pods: PodOptions, variable: str, defaults: Mapping[str, str]) -> list[Manifest]:
    """Return a container's variables. Settings in `defaults` yield to --env and to flags."""
    values = {**defaults, **{name: _literal(value) for name, value in pods.env.items()}}
    return [
        {"name": "KEEPSTEP_JOB_TOKEN", "valueFrom": {"secretKeyRef": {"name": job.name, "key": TOKEN_KEY}}},
        {"name": variable, "valueFrom": {"fieldRef": {"fieldPath": POD_FIELDS[variable]}}},
        *({"name": name, "value": value} for name, value in values.items()),
    ]


def _machines_of(job: Submission, component: str) -> Manifest:
    return {
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": {"matchLabels": selector(job.name, component)},
    }


def _literal(text: str) -> str:
    """Escape the text, in which the kubelet would expand $(NAME) and reduce $$ to $."""
    return text.replace("$", "$$")


def _quantity(size_bytes: int) -> str:
    if not size_bytes:
        return ""
    units = (("Gi", 1 << 30), ("Mi", 1 << 20), ("", 1))
    return next(f"{size_bytes // unit}{suffix}" for suffix, unit in units if size_bytes % unit == 0)


def _amount(quantity: object) -> float:
    """Return the value of a quantity such as 500m or 2Gi, or infinity if it has another form."""
    if (found := re.fullmatch(r"([0-9]*\.?[0-9]+)([mkKMGT]?)(i?)", str(quantity))) is None:
        return math.inf
    power = {"m": -1, "": 0, "k": 1, "K": 1, "M": 2, "G": 3, "T": 4}[found[2]]
    return float(found[1]) * math.pow(1024 if found[3] else 1000, power)


def _present(**fields: Any) -> Manifest:
    """Return the fields that are not empty."""
    return {key: value for key, value in fields.items() if value}
