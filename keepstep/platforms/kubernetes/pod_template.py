"""Turn the pods in the file of `--pod-template` into templates that can run Keepstep's command.

A template is complete if its main container has an image. It then keeps the defaults of Kubernetes, as in a plain
Job. Any other template only adds to Keepstep's pods.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import yaml

from keepstep.errors import UsageError
from keepstep.inputs.files import read_text
from keepstep.inputs.limits import MAX_NESTING, MAX_SETTINGS_BYTES
from keepstep.platforms.kubernetes.options import (
    CONTROLLER,
    GPU,
    KUEUE_PREFIX,
    NODE,
    OWN_LABELS,
    OWN_VARIABLES,
    POD_FIELDS,
    QUEUE_LABEL,
    STATE_DIRECTORY,
    STATE_VOLUME,
)
from keepstep.platforms.kubernetes.pod_merge import ITEM_KEYS, PodTemplate
from keepstep.platforms.kubernetes.template_file import (
    EXPECTED,
    FileObject,
    mapping_at,
    parse_objects,
    replica_count,
)

_CONTAINERS = ("spec.containers", "spec.initContainers")
_CONTAINER_MAPPINGS = (
    *("securityContext", "securityContext.capabilities", "env.valueFrom", "env.valueFrom.fieldRef"),
    *("resources", "resources.requests", "resources.limits"),
)
# The fields that Keepstep reads, or that an empty value must not remove. The API server checks the others.
_MAPPINGS = (
    *("metadata", "metadata.labels", "metadata.annotations", "spec", "spec.nodeSelector"),
    *("spec.securityContext", "spec.affinity"),
    *(f"{container}.{name}" for container in _CONTAINERS for name in _CONTAINER_MAPPINGS),
)
_LISTS = (
    *(*_CONTAINERS, "spec.volumes", "spec.tolerations", "spec.imagePullSecrets"),
    *(f"{container}.{name}" for container in _CONTAINERS for name in ("env", "envFrom", "volumeMounts")),
)
_SCALAR_LISTS = (
    "spec.securityContext.supplementalGroups",
    "spec.containers.securityContext.capabilities.add",
)
_PROBES = ("startupProbe", "livenessProbe", "readinessProbe")
# Kubernetes adds these labels and annotations to the pods of a Job, so `kubectl get` prints them.
_JOB_LABELS = ("controller-uid", "job-name")
_JOB_PREFIX = "batch.kubernetes.io/"
# Keepstep's pods have other values in these fields.
_REPLACED_VALUES = (
    ("restartPolicy", ("Always", "OnFailure")),
    ("dnsPolicy", ("Default",)),
)
_ADVICE = {
    "spec.schedulerName": "to choose the nodes' scheduler, set schedulerName in the pod's spec",
    "spec.elasticPolicy.minReplicas": "for an elastic job, pass --nodes MIN:MAX",
}
MAX_NAMED_FIELDS = 30


@dataclass(slots=True, kw_only=True)
class PodTemplates:
    """The content of a template file.

    Attributes:
        by_component: Templates with `metadata` and exactly one container.
        options: The text of the options that the file implies, by key, such as gpus_per_node.
        warnings: What Keepstep does not use.
    """

    by_component: dict[str, PodTemplate] = field(default_factory=dict)
    options: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    @property
    def is_complete(self) -> bool:
        return "image" in self.options


def read_pod_templates(path: str) -> PodTemplates:
    """Read a template file. Raises UsageError."""
    text = read_text(path, limit_bytes=MAX_SETTINGS_BYTES)
    try:
        if not (objects := parse_objects(text, path)):
            raise UsageError(f"{path} is empty: a pod template has metadata or spec")
        return _templates_of(objects)
    except yaml.MarkedYAMLError as error:
        line = f", line {error.problem_mark.line + 1}" if error.problem_mark else ""
        raise UsageError(f"{path}{line}: not valid YAML: {error.problem}") from None
    except RecursionError:
        raise UsageError(f"{path}: the nesting is deeper than the limit of {MAX_NESTING} levels") from None
    except (yaml.YAMLError, ValueError) as error:
        raise UsageError(f"{path}: {str(error).splitlines()[0]}") from None


def _templates_of(objects: list[FileObject]) -> PodTemplates:
    result = PodTemplates()
    has_job = any(source.is_job for source in objects)
    unused = []
    for source in objects:
        if not source.pods:
            unused.append(str(source))
            continue
        template, nodes = _training_pod(source, result.warnings.append)
        container = _main_container(template)
        component = CONTROLLER if container.get("name") == CONTROLLER and not source.is_job else NODE
        if has_job and source.kind == "Pod" and component == NODE:  # a helper, such as etcd
            unused.append(str(source))
            continue
        if component in result.by_component:
            raise ValueError(f"two templates are for the {component} pods: keep one")
        if ignored := _ignored_fields(source, template, component):
            result.warnings.append(_describe_ignored(source, ignored))
        _adapt(template, container, result.warnings.append)
        result.by_component[component] = template
        if component == NODE:
            result.options = _take_options(template, source, nodes)
    if not result.by_component:
        raise ValueError(f"found no pod in {', '.join(unused[:5])}: {EXPECTED}")
    if unused:
        result.warnings.append(f"not creating {', '.join(unused)}: use kubectl for those that the pods need")
    return result


def _ignored_fields(source: FileObject, template: PodTemplate, component: str) -> list[str]:
    """Return the object's fields that will have no effect, and that no other warning names."""
    ignored = []
    if component == NODE and source.metadata.get("namespace") and not _main_container(template).get("image"):
        ignored.append("metadata.namespace")
    if not source.is_pod:
        for kind in ("labels", "annotations"):
            used = (_JOB_PREFIX, KUEUE_PREFIX) if source.is_job and kind == "labels" else (_JOB_PREFIX,)
            keys = (key for key in mapping_at(source.metadata, kind) if key not in _JOB_LABELS)
            ignored += [f"metadata.{kind}.{key}" for key in keys if not key.startswith(used)]
    spec = template["spec"]
    replaced = [f"{name}: {spec[name]}" for name, values in _REPLACED_VALUES if spec.get(name) in values]
    if component == NODE and spec.get("terminationGracePeriodSeconds") == 0:
        replaced.append("terminationGracePeriodSeconds: 0")
    return [*ignored, *source.unused_fields, *replaced]


def _describe_ignored(source: FileObject, ignored: list[str]) -> str:
    names = ", ".join(ignored[:MAX_NAMED_FIELDS])
    if len(ignored) > MAX_NAMED_FIELDS:
        names += f" and {len(ignored) - MAX_NAMED_FIELDS} more"
    advice = [text for path, text in _ADVICE.items() if path in ignored]
    return "; ".join([f"these fields of {str(source) or 'the pod'} are ignored: {names}", *advice])


def _training_pod(source: FileObject, warn: Callable[[str], None]) -> tuple[PodTemplate, int]:
    """Return the pod that the object's ranks run in, and the number of such pods."""
    templates = {pod.role: _checked(pod.template) for pod in source.pods}
    counts = {pod.role: replica_count(pod.replicas) for pod in source.pods}
    # Beside pods with GPUs, one without them is a launcher.
    roles = [role for role in templates if _gpus(_main_container(templates[role]))] or list(templates)
    chosen = max(roles, key=lambda role: (counts[role], "worker" in role.lower()))
    if others := [role for role in templates if templates[role] != templates[chosen]]:
        warn(f"all nodes use the pod of {chosen}, not that of {', '.join(others)}")
    return templates[chosen], sum(counts[role] for role in roles)


def _checked(document: Any) -> PodTemplate:
    """Return a template with `metadata` and at least one container. Raises ValueError."""
    if not isinstance(document, dict):
        raise ValueError(EXPECTED)
    if unknown := [
        key for key in document if key not in ("apiVersion", "kind", "metadata", "spec", "status")
    ]:
        raise ValueError(f"a pod template has metadata and spec, not {unknown[0]!r}")
    _check_types(document, "")
    metadata = document.get("metadata", {})
    spec = document.get("spec", {})
    spec["containers"] = spec.get("containers") or [{}]
    if "uid" in metadata:  # the pod was exported from a cluster, whose scheduler chose this machine
        spec.pop("nodeName", None)
        metadata = {key: metadata[key] for key in ("labels", "annotations") if key in metadata}
    metadata = {key: value for key, value in metadata.items() if key not in ("name", "namespace")}
    template = {"metadata": metadata, "spec": spec}
    return _without_nulls(template) if _main_container(template).get("image") else template


def _check_types(value: Any, path: str, *, is_item: bool = False) -> None:
    """Raise ValueError for a bad type, and remove empty sections. `path` is dotted, such as spec.volumes."""
    if path in _MAPPINGS and not isinstance(value, dict):
        raise ValueError(f"{path} must be a mapping")
    if path in _LISTS and not isinstance(value, dict if is_item else list):
        raise ValueError(f"{path} must be a list of mappings")
    if path in _SCALAR_LISTS and not isinstance(value, str | int if is_item else list | None):
        raise ValueError(f"{path} must be a list of names or numbers")
    if path in _LISTS and is_item and (key := ITEM_KEYS.get(path.rpartition(".")[2])):
        for required in (key, "name"):
            if not isinstance(value.get(required), str):
                raise ValueError(f"each item of {path} needs a {required}")
    if isinstance(value, dict):
        for name, item in list(value.items()):
            inner = f"{path}.{name}" if path else name
            if item is not None or inner == "spec":
                _check_types(item, inner)
            elif inner in (*_MAPPINGS, *_LISTS) and name != "capabilities":
                # Null restores those of Kubernetes.
                del value[name]
    elif isinstance(value, list):
        for item in value:
            _check_types(item, path, is_item=True)
    elif not isinstance(value, str | int | float | None):
        raise ValueError(f"{path} must be text, a number or a boolean")


def _without_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    return [_without_nulls(item) for item in value] if isinstance(value, list) else value


def _main_container(template: PodTemplate) -> dict[str, Any]:
    """Return the container in which Keepstep runs."""
    default = mapping_at(template, "metadata", "annotations").get("kubectl.kubernetes.io/default-container")

    def preference(container: dict[str, Any]) -> list[bool]:
        name = container.get("name", NODE)
        return [name in (NODE, CONTROLLER), name in (default, "pytorch"), bool(_gpus(container))]

    containers: list[dict[str, Any]] = template["spec"]["containers"]
    return max(containers, key=preference)


def _gpus(container: dict[str, Any]) -> Any:
    amounts = mapping_at(container, "resources", "requests") | mapping_at(container, "resources", "limits")
    return None if amounts.get(GPU) == "0" else amounts.get(GPU)


def _adapt(template: PodTemplate, container: dict[str, Any], warn: Callable[[str], None]) -> None:
    """Change what would keep Keepstep from running in `container`. Raises ValueError if that is impossible."""
    spec = template["spec"]
    name = container.setdefault("name", NODE)
    if not container.get("image"):
        container.pop("image", None)  # an empty value must not remove --image
    if sidecars := [other for other in spec["containers"] if other is not container]:
        if not all(sidecar.get("image") for sidecar in sidecars):
            raise ValueError(
                f"each sidecar needs an image. Put a template for the {CONTROLLER} after a line ---"
            )
        # An ordinary container would keep the pod running after the agent has exited.
        spec.setdefault("initContainers", []).extend(
            other | {"restartPolicy": "Always"} for other in sidecars
        )
        spec["containers"] = [container]
        warn(f"the ranks run in the container {name}, and the others become sidecars")
    spec.pop("restartPolicy", None)  # the Job replaces a failed pod
    # Probes test the program that no longer runs, such as the sshd of an MPIJob.
    of_program = ("command", "args", *_PROBES) if container.keys() & {"command", "args", "image"} else ()
    if replaced := [key for key in of_program if container.pop(key, None)]:
        warn(f"SCRIPT runs in the container {name}, so these fields are ignored: {', '.join(replaced)}")
    for kind in ("labels", "annotations"):
        entries = template["metadata"].get(kind, {})
        for key in list(entries):
            if key in _JOB_LABELS or key.startswith(_JOB_PREFIX):
                del entries[key]
            elif kind == "labels" and key in OWN_LABELS:
                warn(f"the label {key} is ignored, because Keepstep sets it")
                del entries[key]
    _check_variables(container)
    if any(mount["mountPath"] == STATE_DIRECTORY for mount in container.get("volumeMounts", ())):
        raise ValueError(f"Keepstep mounts a volume at {STATE_DIRECTORY}: choose another mountPath")
    if any(volume["name"] == STATE_VOLUME for volume in spec.get("volumes", ())):
        _rename_volume(spec, STATE_VOLUME, f"template-{STATE_VOLUME}")


def _check_variables(container: dict[str, Any]) -> None:
    """Raise ValueError if the container gives one of Keepstep's variables another meaning."""
    for variable in container.get("env", ()):
        name = variable["name"]
        reference = mapping_at(variable, "valueFrom", "fieldRef")
        if name in POD_FIELDS and reference.get("fieldPath") == POD_FIELDS[name]:
            reference.pop("apiVersion", None)  # it now equals Keepstep's own entry
        elif name in OWN_VARIABLES:
            raise ValueError(f"a pod template cannot set spec.containers.env.{name}: Keepstep sets it")


def _rename_volume(spec: dict[str, Any], old: str, new: str) -> None:
    containers = [*spec["containers"], *spec.get("initContainers", ())]
    mounts = [mount for container in containers for mount in container.get("volumeMounts", ())]
    for item in (*spec["volumes"], *mounts):
        if item["name"] == old:
            item["name"] = new


def _take_options(template: PodTemplate, source: FileObject, nodes: int) -> dict[str, str]:
    """Remove the fields that options set from the nodes' template, and return them as the options' text."""
    spec = template["spec"]
    [container] = spec["containers"]
    pod_user = mapping_at(spec, "securityContext").get("runAsUser")  # it stays, for the other containers
    options = {
        "image": container.pop("image", None),
        "gpus_per_node": _gpus(container),
        "service_account": spec.pop("serviceAccountName", spec.pop("serviceAccount", None)),
        "run_as_user": mapping_at(container, "securityContext").pop("runAsUser", pod_user),
        # A period of 0 leaves no time to migrate.
        "grace_period": spec.pop("terminationGracePeriodSeconds", None) or None,
    }
    for kind in ("requests", "limits"):
        mapping_at(container, "resources", kind).pop(GPU, None)
    if options["image"]:
        options["namespace"] = source.metadata.get("namespace")
    if source.is_job:
        options["nodes"] = nodes or None
        options["nproc_per_node"] = source.ranks_per_node
        labels = template["metadata"].setdefault("labels", {})
        of_job = mapping_at(source.metadata, "labels")
        labels.update({key: value for key, value in of_job.items() if key.startswith(KUEUE_PREFIX)})
        options["queue"] = labels.pop(QUEUE_LABEL, None)
    return {key: str(value) for key, value in options.items() if value not in (None, "")}
