"""Read the file of `--pod-template`, and merge its templates into the pods that Keepstep generates."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

import yaml

from keepstep.errors import UsageError
from keepstep.inputs.documents import parse_json
from keepstep.inputs.files import read_text
from keepstep.inputs.limits import MAX_NESTING, MAX_SETTINGS_BYTES
from keepstep.platforms.kubernetes.options import (
    CONTROLLER,
    GPU,
    NODE,
    OWN_LABELS,
    OWN_VARIABLES,
    STATE_DIRECTORY,
)

PodTemplate = dict[str, Any]

MAX_VALUES = 100_000  # after expanding aliases
_CONTAINER = "spec.containers"
# The field that identifies a list's items. Other lists are concatenated.
_ITEM_KEYS = {"volumeMounts": "mountPath", **dict.fromkeys(("env", "volumes", "imagePullSecrets"), "name")}
# The fields that Keepstep reads, or that an empty value must not remove. The API server checks the others.
_MAPPINGS = (
    *("metadata", "metadata.labels", "metadata.annotations", "spec", "spec.nodeSelector"),
    *("spec.securityContext", "spec.affinity", f"{_CONTAINER}.securityContext"),
    *(f"{_CONTAINER}.resources{part}" for part in ("", ".requests", ".limits")),
)
_LISTS = (
    *(_CONTAINER, "spec.volumes", "spec.tolerations", "spec.imagePullSecrets"),
    *(f"{_CONTAINER}.{name}" for name in ("env", "envFrom", "volumeMounts")),
)
_OWN = "Keepstep sets it"
_RESERVED = {
    "spec.terminationGracePeriodSeconds": "use --grace-period",
    "spec.serviceAccountName": "use --service-account",
    "spec.volumes.state": _OWN,
    f"{_CONTAINER}.image": "use --image",
    f"{_CONTAINER}.volumeMounts.{STATE_DIRECTORY}": _OWN,
    **{f"{_CONTAINER}.{name}": "give SCRIPT and its arguments" for name in ("command", "args")},
    **{f"{_CONTAINER}.resources.{kind}.{GPU}": "use --gpus-per-node" for kind in ("requests", "limits")},
    **{f"{_CONTAINER}.env.{name}": _OWN for name in OWN_VARIABLES},
    **{f"{place}.securityContext.runAsUser": "use --run-as-user" for place in ("spec", _CONTAINER)},
    **{f"metadata.labels.{name}": _OWN for name in OWN_LABELS},
}


class _Loader(yaml.SafeLoader):
    """Keeps dates as text, and rejects a repeated key, of which PyYAML would keep the last."""

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        node, seen = super().compose_mapping_node(anchor), set()
        for key, _ in node.value:
            if isinstance(key, yaml.ScalarNode):
                if key.value in seen:
                    raise yaml.MarkedYAMLError(
                        problem=f"{key.value} is set twice", problem_mark=key.start_mark
                    )
                seen.add(key.value)
        return node

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        super().flatten_mapping(node)
        if len(node.value) > MAX_VALUES:
            raise ValueError(f"a mapping has more than {MAX_VALUES:,} values")


_Loader.add_constructor("tag:yaml.org,2002:timestamp", _Loader.construct_yaml_str)


def read_pod_templates(path: str) -> dict[str, PodTemplate]:
    """Return the file's templates by component, each with `metadata` and one container. Raises UsageError."""
    text, templates = read_text(path, limit_bytes=MAX_SETTINGS_BYTES), {}
    try:
        is_json = path.lower().endswith(".json")
        for document in [parse_json(text, path)] if is_json else yaml.load_all(text, _Loader):
            if document is not None:
                template = _checked(document)
                if (component := template["spec"]["containers"][0]["name"]) in templates:
                    raise ValueError(f"two templates are for the container {component}")
                templates[component] = template
    except yaml.MarkedYAMLError as error:
        line = f", line {error.problem_mark.line + 1}" if error.problem_mark else ""
        raise UsageError(f"{path}{line}: not valid YAML: {error.problem}") from None
    except RecursionError:
        raise UsageError(f"{path}: the nesting is deeper than the limit of {MAX_NESTING} levels") from None
    except (yaml.YAMLError, ValueError) as error:
        raise UsageError(f"{path}: {str(error).splitlines()[0]}") from None
    if not templates:
        raise UsageError(f"{path} is empty: a pod template has metadata or spec")
    return templates


def _checked(document: Any) -> PodTemplate:
    """Return a bare template, or that of a Pod or a PodTemplate. Raises ValueError."""
    if isinstance(document, dict) and document.get("kind") == "PodTemplate":
        document = document.get("template")
    if not isinstance(document, dict) or document.get("kind", "Pod") != "Pod":
        raise ValueError("expected a Pod, a PodTemplate, or a pod's metadata and spec")
    if unknown := [key for key in document if key not in ("apiVersion", "kind", "metadata", "spec")]:
        raise ValueError(f"a pod template has metadata and spec, not {unknown[0]!r}")
    for count, field in enumerate(_fields(document, "", 1)):
        if field in _RESERVED:
            raise ValueError(f"a pod template cannot set {field}: {_RESERVED[field]}")
        if count > MAX_VALUES:
            raise ValueError(f"the template has more than {MAX_VALUES:,} values")
    spec = document.get("spec", {})
    if spec.get("restartPolicy", "Never") != "Never":
        raise ValueError("spec.restartPolicy must be Never: the Job replaces a failed pod")
    container, *others = spec.get("containers") or [{}]
    if others or container.get("name", NODE) not in (NODE, CONTROLLER):
        raise ValueError(
            f"{_CONTAINER} must have one container, named {NODE} or {CONTROLLER}. Put sidecars in "
            "initContainers, with restartPolicy: Always"
        )
    metadata = {
        key: value for key, value in document.get("metadata", {}).items() if key not in ("name", "namespace")
    }
    return {"metadata": metadata, "spec": {**spec, "containers": [{"name": NODE, **container}]}}


def _fields(value: Any, field: str, depth: int, *, is_item: bool = False) -> Iterator[str]:
    """Yield the dotted name of every value, such as spec.containers.env.HOME. Raises ValueError for a bad type."""
    if depth > MAX_NESTING:
        raise RecursionError
    yield field
    if field in _MAPPINGS and not isinstance(value, dict):
        raise ValueError(f"{field} must be a mapping")
    if field in _LISTS and not isinstance(value, dict if is_item else list):
        raise ValueError(f"{field} must be a list of mappings")
    if field in _LISTS and is_item and (key := _ITEM_KEYS.get(field.rpartition(".")[2])):
        for required in (key, "name"):
            if not isinstance(value.get(required), str):
                raise ValueError(f"each item of {field} needs a {required}")
        yield f"{field}.{value[key]}"
    if isinstance(value, dict):
        for name, item in value.items():
            if not isinstance(name, str):
                raise ValueError(f"put the key {name} of {field} in quotes")
            yield from _fields(item, f"{field}.{name}" if field else name, depth + 1)
    elif isinstance(value, list):
        for item in value:
            yield from _fields(item, field, depth + 1, is_item=True)
    elif not isinstance(value, str | int | float | None):
        raise ValueError(f"{field} must be text, a number or a boolean")


def merged(base: Any, patch: Any, name: str = "") -> Any:
    """Return `base` with a template applied: mappings merge, null removes a field, and lists grow."""
    if isinstance(base, dict) and isinstance(patch, dict):
        fields = base | {key: merged(base.get(key), value, key) for key, value in patch.items()}
        return {key: value for key, value in fields.items() if value is not None}
    if isinstance(base, list) and isinstance(patch, list):
        if name == "containers":
            return [merged(base[0], patch[0])]
        items = [*base, *copy.deepcopy([item for item in patch if item not in base])]
        return (
            list({item[_ITEM_KEYS[name]]: item for item in items}.values()) if name in _ITEM_KEYS else items
        )
    return copy.deepcopy(patch)


def shared_with_controller(template: PodTemplate) -> PodTemplate:
    """Return the part of the nodes' template that the controller needs to start, and to run a launcher script."""
    spec = template.get("spec", {})
    [container] = spec.get("containers", [{}])
    # The controller's machine may lack the nodes' directories and local disks.
    volumes = [volume for volume in spec.get("volumes", ()) if not volume.keys() & {"hostPath", "ephemeral"}]
    names = {volume["name"] for volume in volumes}
    mounts = [mount for mount in container.get("volumeMounts", ()) if mount["name"] in names]
    return {
        "spec": {
            **_only(spec, "tolerations", "imagePullSecrets", "priorityClassName"),
            "securityContext": _only(spec.get("securityContext", {}), "runAsGroup", "supplementalGroups"),
            "volumes": volumes,
            "containers": [
                {
                    **_only(container, "env", "envFrom", "workingDir", "imagePullPolicy"),
                    "volumeMounts": mounts,
                }
            ],
        }
    }


def _only(fields: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: fields[name] for name in names if name in fields}
