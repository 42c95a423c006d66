"""The options of `keepstep submit kubernetes`, and the checks that need no cluster."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import PurePosixPath
from typing import Any

from keepstep.errors import UsageError
from keepstep.inputs.messages import quoted
from keepstep.ledger.urls import require_path
from keepstep.platforms.api import Submission

STATE_DIRECTORY = "/var/lib/keepstep"
STATE_VOLUME = "state"
DEFAULT_USER = 1000
SHARED_MEMORY = "/dev/shm"
CONTROLLER, NODE = "controller", "node"
GPU = "nvidia.com/gpu"
KUEUE_PREFIX = "kueue.x-k8s.io/"
QUEUE_LABEL = f"{KUEUE_PREFIX}queue-name"
OWN_LABELS = tuple(f"app.kubernetes.io/{name}" for name in ("name", "instance", "component"))
MAX_NAME = 51  # a pod's host name is NAME-nodes-INDEX, in at most 63 characters
_UNIQUE_SUFFIX = 21  # the time and random digits that end a generated name
_NAME = re.compile(r"[a-z]([a-z0-9-]*[a-z0-9])?")
_OBJECT_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?")
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_LABEL_KEY = re.compile(r"([a-z0-9.-]+/)?[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
_CPU = re.compile(r"[0-9]+m|[0-9]+(\.[0-9]{1,3})?")
_QUANTITY = re.compile(r"[0-9]+(\.[0-9]+)?([kMGT]|[KMGT]i)?")
_TOLERATION = re.compile(
    rf"(?P<key>{_LABEL_KEY.pattern})(=(?P<value>[\w.-]*))?(:(?P<effect>NoSchedule|PreferNoSchedule|NoExecute))?"
)
# Such as amd.com/gpu, gpu.intel.com/i915, habana.ai/gaudi and nvidia.com/mig-1g.5gb, but not shares of a GPU's memory.
_ACCELERATOR = re.compile(r"amd\.com/.+|.+/(v?gpu(\.shared)?|i915|xe|gaudi|tpu|neuron\w*|Ascend\w+|mig-.+)")
_TEMPORARY_VOLUMES = {"emptyDir", "ephemeral", "configMap", "secret", "projected", "downwardAPI", "image"}
POD_FIELDS = {"POD_IP": "status.podIP", "POD_NODE": "spec.nodeName"}
OWN_VARIABLES = ("KEEPSTEP_JOB_TOKEN", "KEEPSTEP_TOKEN_FILE", *POD_FIELDS)
_FIXED_FLAGS = {
    "log-dir": f"the run directory is on the controller's volume, in {STATE_DIRECTORY}",
    "takeover-timeout": "Kubernetes replaces the controller",
    "drain-signal": "Kubernetes sends SIGTERM",
    "slurm-borrow": "use --priority-class",
    "slurm-partition": "use --node-selector",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class PodOptions:
    """Where and how a job's pods run. An empty text or 0 leaves the choice to the cluster.

    Attributes:
        cpu: The request of each node pod, as a Kubernetes quantity.
        memory_bytes: The request and the limit of each node pod.
        volumes: The name of an existing claim and whether it is read-only, by mount path.
        resources: Further limits of each node pod, such as RDMA devices.
        queue: The Kueue LocalQueue of the node pods.
        templates: The user's pod templates, by component.
        secrets: The Secrets whose keys become environment variables.
        service_account: The account of the node pods, which otherwise have no API token.
        user: The UID of Keepstep's containers, or None for the image's.
        has_complete_template: Whether the nodes' template replaces Keepstep's security defaults.
        grace_period_s: The time between SIGTERM and SIGKILL.
    """

    image: str
    namespace: str = ""
    cpu: str = ""
    memory_bytes: int = 0
    priority_class: str = ""
    node_selector: Mapping[str, str] = field(default_factory=dict)
    volumes: Mapping[str, tuple[str, bool]] = field(default_factory=dict)
    resources: Mapping[str, str] = field(default_factory=dict)
    tolerations: tuple[dict[str, str], ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    annotations: Mapping[str, str] = field(default_factory=dict)
    queue: str = ""
    templates: Mapping[str, dict[str, Any]] = field(default_factory=dict)
    env: Mapping[str, str] = field(default_factory=dict)
    secrets: tuple[str, ...] = ()
    pull_secret: str = ""
    service_account: str = ""
    storage_class: str = ""
    user: int | None = DEFAULT_USER
    has_complete_template: bool = False
    grace_period_s: int = 300

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[!-~]+", self.image):
            raise UsageError(
                f"--image must be an image such as registry.example.com/train:1, not {quoted(self.image)}"
            )
        if self.cpu and not _CPU.fullmatch(self.cpu):
            raise UsageError(f"--cpu must be a number of cores, such as 8 or 500m, not {quoted(self.cpu)}")
        optional = {
            "--namespace": self.namespace,
            "--priority-class": self.priority_class,
            "--image-pull-secret": self.pull_secret,
            "--service-account": self.service_account,
            "--storage-class": self.storage_class,
            "--queue": self.queue,
        }
        for flag, name in (
            *((flag, name) for flag, name in optional.items() if name),
            *(("--env-from-secret", name) for name in self.secrets),
            *(("--volume", name) for name, _ in self.volumes.values()),
        ):
            if not _OBJECT_NAME.fullmatch(name):
                raise UsageError(
                    f"{flag} needs a name of lowercase letters, digits, '-' and '.', not {quoted(name)}"
                )


def parse_env(texts: Iterable[str]) -> dict[str, str]:
    """Parse the values of --env. Raises UsageError."""
    found = _pairs("--env", texts, _VARIABLE)
    for name in OWN_VARIABLES:
        if name in found:
            raise UsageError(f"--env cannot set {name}, which keepstep submit controls")
    return found


def parse_node_selector(texts: Iterable[str]) -> dict[str, str]:
    """Parse the values of --node-selector. Raises UsageError."""
    return _pairs("--node-selector", texts, _LABEL_KEY)


def parse_metadata(flag: str, texts: Iterable[str]) -> dict[str, str]:
    """Parse the values of --pod-label or --pod-annotation. Raises UsageError."""
    found = _pairs(flag, texts, _LABEL_KEY)
    for name in OWN_LABELS:
        if name in found:
            raise UsageError(f"{flag} cannot set {name}, which keepstep submit controls")
    return found


def parse_resources(texts: Iterable[str]) -> dict[str, str]:
    """Parse the values of --resource. Raises UsageError."""
    found = _pairs("--resource", texts, _LABEL_KEY)
    for name, amount in found.items():
        if flag := {GPU: "--gpus-per-node", "cpu": "--cpu", "memory": "--memory"}.get(name):
            raise UsageError(f"--resource cannot set {name}: use {flag}")
        if not _QUANTITY.fullmatch(amount):
            raise UsageError(f"--resource {name} needs an amount such as 1 or 5Gi, not {quoted(amount)}")
    return found


def parse_toleration(text: str) -> dict[str, str]:
    """Parse a value of --toleration, which is a taint as `kubectl taint` takes it. Raises UsageError."""
    if (found := _TOLERATION.fullmatch(text)) is None:
        raise UsageError(
            f"--toleration must be KEY[=VALUE][:EFFECT], such as pool=training:NoSchedule, not {quoted(text)}"
        )
    fields = {name: value for name, value in found.groupdict().items() if value is not None}
    return {**fields, "operator": "Equal" if "value" in fields else "Exists"}


def _pairs(flag: str, texts: Iterable[str], keys: re.Pattern[str]) -> dict[str, str]:
    found: dict[str, str] = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not equals or not keys.fullmatch(key):
            raise UsageError(f"{flag} must be KEY=VALUE with a valid key, not {quoted(key + equals)}")
        _require_utf8(value, f"{flag} {key}")
        if found.setdefault(key, value) != value:
            raise UsageError(f"{flag} sets {key} twice")
    return found


def parse_volumes(texts: Iterable[str]) -> dict[str, tuple[str, bool]]:
    """Parse the values of --volume for `PodOptions.volumes`. Raises UsageError."""
    found: dict[str, tuple[str, bool]] = {}
    for text in texts:
        claim, _, path = re.sub(":r[ow]$", "", text).partition(":")
        if not path.startswith("/") or ":" in path:
            raise UsageError(f"--volume must be CLAIM:/PATH[:ro], such as datasets:/data, not {quoted(text)}")
        _require_utf8(path, "--volume")
        path = str(PurePosixPath(path))
        if path in (*found, "/", STATE_DIRECTORY, SHARED_MEMORY):
            raise UsageError(f"--volume cannot mount {quoted(path)}, which is already in use")
        found[path] = (claim, text.endswith(":ro"))
    return found


def checked_submission(job: Submission) -> Submission:
    """Return the job with a name that Kubernetes accepts. Raises UsageError if it cannot run there."""
    if not job.named and len(job.name) > MAX_NAME:
        job = replace(job, name=job.name[: MAX_NAME - _UNIQUE_SUFFIX] + job.name[-_UNIQUE_SUFFIX:])
    if not _NAME.fullmatch(job.name) or len(job.name) > MAX_NAME:
        raise UsageError(
            f"--name must have at most {MAX_NAME} lowercase letters, digits and '-', begin with a letter and "
            f"not end with '-', not {quoted(job.name)}"
        )
    for flag in job.flags:
        if flag.name in _FIXED_FLAGS:
            raise UsageError(f"--{flag.name} cannot be used on Kubernetes: {_FIXED_FLAGS[flag.name]}")
        if not {"controller", "agent"} & set(flag.commands):
            raise UsageError(f"--{flag.name} cannot be used on Kubernetes: only keepstep run has it")
    for text in (job.script, *job.args, *map(str, job.flags)):
        _require_utf8(text, f"the argument {quoted(text)}")
    return job


def check_checkpoint_volume(job: Submission, pod: Mapping[str, Any], warn: Callable[[str], None]) -> None:
    """Raise UsageError if the job's checkpoints cannot outlive a node pod with this spec, and warn if in doubt."""
    [container] = pod["containers"]
    variables = {variable["name"]: variable.get("value") for variable in container["env"]}
    for name, value in variables.items():
        if name.startswith("KEEPSTEP_") and name.endswith("_DIR"):
            require_path(str(value), name)
    if not (directory := job.value_of("checkpoint-dir") or variables.get("KEEPSTEP_CHECKPOINT_DIR")):
        return
    subject = f"--checkpoint-dir {directory}"
    path = PurePosixPath(
        posixpath.normpath(posixpath.join(str(container.get("workingDir", "")), str(directory)))
    )
    mounts = {PurePosixPath(mount["mountPath"]): mount for mount in container["volumeMounts"]}
    # A volume that has only a name is an emptyDir.
    persistent = {
        volume["name"]: volume for volume in pod["volumes"] if volume.keys() - {"name", *_TEMPORARY_VOLUMES}
    }
    if path.is_absolute():
        candidates = [mounts[parent] for parent in (path, *path.parents) if parent in mounts][:1]
    else:
        candidates = list(mounts.values())
    candidates = [mount for mount in candidates if mount["name"] in persistent]
    if not candidates:
        raise UsageError(
            f"{subject} is on no persistent volume, so its checkpoints would be lost with the pods: add "
            "--volume CLAIM:PATH, with a claim that all nodes can mount"
        )
    writable = [
        mount["mountPath"] for mount in candidates if not _is_read_only(mount, persistent[mount["name"]])
    ]
    if not writable:
        raise UsageError(
            f"{subject} is on the read-only volume at {candidates[0]['mountPath']}: use a writable one"
        )
    if not path.is_absolute():
        warn(
            f"{subject} is relative to the image's WORKDIR, and its checkpoints are lost with the pods unless "
            f"that puts it in {' or '.join(writable)}: give an absolute path to be sure"
        )


def warn_of_uncounted_accelerators(pod: Mapping[str, Any], warn: Callable[[str], None]) -> None:
    """Warn if a node pod with this spec, which runs one rank only by default, has devices for more."""
    [container] = pod["containers"]
    resources = container["resources"]
    for name, amount in (resources.get("requests", {}) | resources.get("limits", {})).items():
        if _ACCELERATOR.fullmatch(name) and str(amount) not in ("0", "1"):
            warn(
                f"each node has {amount} of {name} but runs one rank, because only {GPU} is counted: "
                "set --nproc-per-node"
            )


def _is_read_only(mount: Mapping[str, Any], volume: Mapping[str, Any]) -> bool:
    return any(isinstance(part, dict) and part.get("readOnly") for part in (mount, *volume.values()))


def _require_utf8(text: str, what: str) -> None:
    try:
        text.encode()
    except UnicodeEncodeError:
        raise UsageError(f"{what} is not valid UTF-8, which Kubernetes requires") from None
