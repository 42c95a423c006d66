"""Merge the user's templates into the pods that Keepstep generates, and choose the controller's share of them."""

from __future__ import annotations

import copy
import posixpath
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any

from keepstep.platforms.api import FILE_SETTINGS, Submission
from keepstep.platforms.kubernetes.options import CONTROLLER, NODE, PodOptions

PodTemplate = dict[str, Any]

# The field that identifies a list's items. Other lists are concatenated.
ITEM_KEYS = {
    "volumeMounts": "mountPath",
    **dict.fromkeys(("env", "volumes", "imagePullSecrets", "initContainers"), "name"),
}
# Labels and annotations with which webhooks add a storage driver's sidecar or credentials. Others may ask for
# networks or devices that the controller's machine lacks.
_STORAGE_PREFIXES = ("gke-gcsfuse/", "gke-parallelstore/", "azure.workload.identity/")
# The controller's machine may lack the nodes' directories and local disks.
_NODE_VOLUMES = {"hostPath", "ephemeral"}
_ORDINARY_RESOURCES = {"cpu", "memory", "ephemeral-storage"}
_IDENTITY = ("runAsUser", "runAsGroup", "runAsNonRoot", "seLinuxOptions")
_GROUPS = ("supplementalGroups", "fsGroup", "fsGroupChangePolicy")


def merged(base: Any, patch: Any, name: str = "") -> Any:
    """Return `base` with a template applied: mappings merge, null removes a field, and lists grow."""
    if isinstance(base, dict) and isinstance(patch, dict):
        fields = base | {key: merged(base.get(key), value, key) for key, value in patch.items()}
        return {key: value for key, value in fields.items() if value is not None}
    if not (isinstance(base, list) and isinstance(patch, list)):
        return copy.deepcopy(patch)
    if name == "containers":
        return [merged(base[0], patch[0])]
    added = copy.deepcopy([item for item in patch if item not in base])
    if name == "env":  # $(NAME) refers to an earlier entry, so the template's order must stay
        replaced = {variable["name"] for variable in added}
        return [*(variable for variable in base if variable["name"] not in replaced), *added]
    if name in ITEM_KEYS:
        return list({item[ITEM_KEYS[name]]: item for item in (*base, *added)}.values())
    return [*base, *added]


def drop_contradicted_defaults(pod: dict[str, Any]) -> None:
    """Change the defaults in a merged pod spec with which the template's fields would not work."""
    security = pod["containers"][0].get("securityContext", {})
    added = (security.get("capabilities") or {}).get("add") or ()
    needs_escalation = security.get("privileged") or "CAP_SYS_ADMIN" in added
    if needs_escalation and security.get("allowPrivilegeEscalation") is False:
        del security["allowPrivilegeEscalation"]
    if pod.get("hostPID"):
        pod.pop("shareProcessNamespace", None)
    if pod["securityContext"].get("runAsNonRoot"):
        for container in (*pod["containers"], *pod.get("initContainers", ())):
            if (pod["securityContext"] | container.get("securityContext", {})).get("runAsUser") == 0:
                container.setdefault("securityContext", {}).setdefault("runAsNonRoot", False)
    # The host's DNS does not know the controller's Service.
    policy = pod.get("dnsPolicy", "ClusterFirst")
    if policy == "Default" or (policy == "ClusterFirst" and pod.get("hostNetwork")):
        pod["dnsPolicy"] = "ClusterFirstWithHostNet"


@dataclass(frozen=True, slots=True, kw_only=True)
class ControllerShare:
    """The part of the nodes' template that the controller needs to start, and to run a launcher script.

    Attributes:
        account_users: The volumes and init containers in it that may need the nodes' service account.
        missing: The volumes in which the controller will not find the files that the nodes have.
    """

    template: PodTemplate
    account_users: list[str]
    missing: list[str]


def shared_with_controller(job: Submission, pods: PodOptions) -> ControllerShare:
    """Share the volumes that any pod can mount. Share others only if needed, with all that they depend on."""
    template = pods.templates.get(NODE, {})
    spec = template.get("spec", {})
    [container] = spec.get("containers", [{}])
    own_spec = pods.templates.get(CONTROLLER, {}).get("spec", {})
    [own] = own_spec.get("containers", [{}])
    replaced = {volume["name"] for volume in own_spec.get("volumes", ())}
    volumes = {volume["name"]: volume for volume in spec.get("volumes", ()) if volume["name"] not in replaced}
    metadata = merged({"annotations": dict(pods.annotations), "labels": {}}, template.get("metadata", {}))
    storage = {
        kind: {key: value for key, value in metadata[kind].items() if key.startswith(_STORAGE_PREFIXES)}
        for kind in ("labels", "annotations")
    }
    # A claim does not show its driver, but the driver's annotation gives it away.
    driver_kinds = {"csi", "persistentVolumeClaim"} if any(storage.values()) else {"csi"}
    with_driver = {name for name, volume in volumes.items() if volume.keys() & driver_kinds}
    on_node = {name for name, volume in volumes.items() if volume.keys() & _NODE_VOLUMES}

    paths = list(_paths_read(job, pods, container))
    named = {
        mount["name"]
        for mount in container.get("volumeMounts", ())
        if any(path.is_relative_to(mount["mountPath"]) for path in paths)
    }
    # A launcher may read anything, and a relative path starts at the image's unknown WORKDIR.
    may_read_all = _may_be_launcher(job) or not all(path.is_absolute() for path in paths)
    needed = _mounted(container) if may_read_all else set(named)
    missing = named & on_node
    init_containers: list[dict[str, Any]] = []
    for init in reversed(spec.get("initContainers", ())):  # one may need the output of an earlier one
        filled = _mounted(init, writable=True) & needed - on_node
        filled = {name for name in filled if name in named or _is_empty_dir(volumes.get(name))}
        if _mounted(init) - (volumes.keys() - on_node) or _needs_devices(init):
            missing |= filled & named
        elif filled:
            init_containers.insert(0, init)
            needed |= _mounted(init)
    needed |= _mounted(own)
    shared = volumes.keys() - on_node - (with_driver - needed)
    account_users = [*sorted(shared & with_driver), *(init["name"] for init in init_containers)]
    if any(storage.values()):
        account_users += [claim for claim, _ in pods.volumes.values()]

    pod = _only(spec, "tolerations", "imagePullSecrets", "priorityClassName", "hostAliases")
    pod["securityContext"] = _only(spec.get("securityContext", {}), *_IDENTITY, *_GROUPS)
    pod["volumes"] = [volume for name, volume in volumes.items() if name in shared]
    if init_containers:
        pod["initContainers"] = init_containers
    main = _only(container, "env", "envFrom", "workingDir", "imagePullPolicy")
    main["securityContext"] = _only(container.get("securityContext", {}), *_IDENTITY)
    main["volumeMounts"] = [
        mount for mount in container.get("volumeMounts", ()) if mount["name"] in shared | replaced
    ]
    pod["containers"] = [main]
    return ControllerShare(
        template={"metadata": storage if account_users else {}, "spec": _referring_to_controller(pod)},
        account_users=account_users,
        missing=sorted(missing - replaced),
    )


def _may_be_launcher(job: Submission) -> bool:
    is_worker = any(flag.name in ("module", "no-python") for flag in job.flags)
    return not (is_worker or job.script.endswith(".py"))


def _paths_read(job: Submission, pods: PodOptions, container: dict[str, Any]) -> Iterator[PurePosixPath]:
    """Yield the paths that the controller is known to use. It does not need a Python script."""
    texts = [job.script] if _may_be_launcher(job) else []
    settings = {flag.name.replace("-", "_"): flag.value for flag in job.flags}
    variables = {
        **pods.env,
        **{variable["name"]: variable.get("value") for variable in container.get("env", ())},
    }
    for key in ("checkpoint_dir", *FILE_SETTINGS):
        if text := settings.get(key) or variables.get(f"KEEPSTEP_{key.upper()}"):
            texts.append(str(text))
    for name in ("PATH", "PYTHONPATH"):  # Keepstep itself may be installed on a volume
        texts += re.findall("(?:^|:)(/[^:]*)", str(variables.get(name)))
    if directory := str(container.get("workingDir") or ""):
        texts.append(".")  # it may have a settings file
    for text in texts:
        yield PurePosixPath(posixpath.normpath(posixpath.join(directory, text)))


def _mounted(container: dict[str, Any], *, writable: bool = False) -> set[str]:
    mounts = container.get("volumeMounts", ())
    return {mount["name"] for mount in mounts if not (writable and mount.get("readOnly"))}


def _is_empty_dir(volume: dict[str, Any] | None) -> bool:
    # A volume without a source is an emptyDir too.
    return volume is not None and volume.keys() <= {"name", "emptyDir"}


def _needs_devices(container: dict[str, Any]) -> bool:
    resources = container.get("resources", {})
    devices = resources.get("limits", {}).keys() - _ORDINARY_RESOURCES
    return bool(devices or resources.get("claims") or container.get("volumeDevices"))


def _referring_to_controller(value: Any) -> Any:
    """Return a copy in which the downward API reports the resources of the controller's container."""
    if isinstance(value, list):
        return [_referring_to_controller(item) for item in value]
    if not isinstance(value, dict):
        return value
    if value.keys() >= {"containerName", "resource"}:
        return value | {"containerName": CONTROLLER}
    return {key: _referring_to_controller(item) for key, item in value.items()}


def _only(fields: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: fields[name] for name in names if name in fields}
