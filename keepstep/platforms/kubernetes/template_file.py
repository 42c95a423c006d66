"""Parse the file of `--pod-template` as kubectl would, and find the pods in its objects."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import yaml

from keepstep.inputs.documents import parse_json
from keepstep.inputs.limits import MAX_NESTING
from keepstep.inputs.messages import quoted

MAX_VALUES = 100_000  # after expanding aliases
EXPECTED = "expected a Pod, a PodTemplate, a Job, a PyTorchJob, or a pod's metadata and spec"
_TAG = "tag:yaml.org,2002:"
_REPLICA_FIELDS = {"PyTorchJob": "pytorchReplicaSpecs", "MPIJob": "mpiReplicaSpecs"}
_POD_KINDS = ("", "Pod")
_ENVELOPE = ("apiVersion", "kind", "metadata", "status")
_INTEGER_FIELDS = ("mode", "defaultMode")


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundPod:
    """A pod template in one of the file's objects.

    Attributes:
        role: Its name in a job with several kinds of pod, such as Worker.
        replicas: How many such pods the job runs at once, as the file spells it.
    """

    template: Any
    role: str = ""
    replicas: Any = None


@dataclass(frozen=True, slots=True, kw_only=True)
class FileObject:
    """An object of the file. A bare template has no `kind`, and an object such as a Service has no `pods`.

    Attributes:
        unused_fields: The paths of the fields around its pods that nothing has read, apart from its metadata.
    """

    kind: str
    metadata: dict[str, Any]
    pods: list[FoundPod] = field(default_factory=list)
    ranks_per_node: Any = None
    unused_fields: list[str] = field(default_factory=list)

    @property
    def is_pod(self) -> bool:
        return self.kind in _POD_KINDS

    @property
    def is_job(self) -> bool:
        return bool(self.pods) and "Job" in self.kind

    def __str__(self) -> str:
        return f"{self.kind} {self.metadata.get('name') or ''}".strip()


class _Loader(yaml.SafeLoader):
    """Keeps dates and times as text, and rejects a repeated key, of which PyYAML would keep the last."""

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        node = super().compose_mapping_node(anchor)
        seen = set()
        for key, value in node.value:
            if not isinstance(key, yaml.ScalarNode) or key.tag == f"{_TAG}merge":
                continue
            if key.value in seen:
                raise yaml.MarkedYAMLError(problem=f"{key.value} is set twice", problem_mark=key.start_mark)
            seen.add(key.value)
            key.tag = f"{_TAG}str"
            is_mode = key.value in _INTEGER_FIELDS and isinstance(value, yaml.ScalarNode) and not value.style
            if is_mode and re.fullmatch("0o[0-7]+", value.value):  # PyYAML knows only 0644
                value.tag = f"{_TAG}int"
        return node

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        super().flatten_mapping(node)
        if len(node.value) > MAX_VALUES:
            raise ValueError(f"a mapping has more than {MAX_VALUES:,} values")

    def construct_typed(self, node: yaml.ScalarNode) -> Any:
        text = self.construct_scalar(node)
        if ":" in text:  # PyYAML would read 12:30:00 as a number in base 60
            return text
        try:
            return yaml.SafeLoader.yaml_constructors[node.tag](self, node)
        except (LookupError, ValueError):
            problem = f"{quoted(text)} is not a valid {node.tag.removeprefix(_TAG)}"
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=node.start_mark) from None


for _name in ("timestamp", "value", "merge"):  # the last two are the texts = and <<
    _Loader.add_constructor(_TAG + _name, _Loader.construct_yaml_str)
for _name in ("bool", "int", "float"):
    _Loader.add_constructor(_TAG + _name, _Loader.construct_typed)


def parse_objects(text: str, path: str) -> list[FileObject]:
    """Return the objects in a file's text. Raises UsageError, YAMLError, ValueError or RecursionError."""
    is_json = path.lower().endswith(".json")
    documents = [parse_json(text, path)] if is_json else list(yaml.load_all(text, _Loader))
    return list(_objects(_expanded(documents, iter(range(MAX_VALUES)), 0)))


def _expanded(value: Any, budget: Iterator[int], depth: int) -> Any:
    """Return a copy without aliases, so that a change to one place affects no other."""
    if depth > MAX_NESTING:
        raise RecursionError
    if next(budget, None) is None:
        raise ValueError(f"the template has more than {MAX_VALUES:,} values")
    if isinstance(value, dict):
        return {key: _expanded(item, budget, depth + 1) for key, item in value.items()}
    if isinstance(value, list):
        return [_expanded(item, budget, depth + 1) for item in value]
    return value


def _objects(documents: list[Any]) -> Iterator[FileObject]:
    for document in documents:
        if document is None:
            continue
        if not isinstance(document, dict):
            raise ValueError(EXPECTED)
        kind = str(document.get("kind", ""))
        if kind.endswith("List"):
            yield from _objects(_list(document, "items"))
            continue
        metadata = mapping_at(document, "metadata")
        pods = [pod for pod in _take_pods(kind, document) if pod.template is not None]
        ranks = _take_ranks_per_node(mapping_at(document, "spec")) if kind in _REPLICA_FIELDS else None
        rest = {key: value for key, value in document.items() if key not in _ENVELOPE}
        unused = [] if kind in _POD_KINDS else list(dict.fromkeys(_field_paths(rest, "")))
        yield FileObject(kind=kind, metadata=metadata, pods=pods, ranks_per_node=ranks, unused_fields=unused)


def _take_pods(kind: str, document: dict[str, Any]) -> Iterator[FoundPod]:
    """Yield an object's pods. The fields that describe them are removed, so that only unused ones remain."""
    if kind in _POD_KINDS:
        yield FoundPod(template=document)
    elif kind == "PodTemplate":
        yield FoundPod(template=document.pop("template", None))
    elif kind == "CronJob":
        yield from _take_pods("Job", mapping_at(document, "spec", "jobTemplate"))
    elif kind == "Job":
        spec = mapping_at(document, "spec")
        yield FoundPod(template=spec.pop("template", None), replicas=spec.pop("parallelism", None))
        for task in _list(spec, "tasks"):  # Volcano's Job
            yield _take_role(str(task.pop("name", None)), task)
    elif kind in _REPLICA_FIELDS:
        roles = mapping_at(document, "spec", _REPLICA_FIELDS[kind])
        yield from (_take_role(name, mapping_at(roles, name)) for name in roles if name != "Launcher")
    elif kind == "JobSet":
        for job in _list(mapping_at(document, "spec"), "replicatedJobs"):
            spec = mapping_at(job, "template", "spec")
            replicas = replica_count(job.pop("replicas", None)) * replica_count(spec.pop("parallelism", None))
            role = str(job.pop("name", None))
            yield FoundPod(template=spec.pop("template", None), role=role, replicas=replicas)


def _take_role(name: str, spec: dict[str, Any]) -> FoundPod:
    return FoundPod(template=spec.pop("template", None), role=name, replicas=spec.pop("replicas", None))


def _take_ranks_per_node(spec: dict[str, Any]) -> Any:
    elastic = mapping_at(spec, "elasticPolicy")
    for fields, name in ((spec, "nprocPerNode"), (elastic, "nProcPerNode"), (spec, "slotsPerWorker")):
        if fields.get(name):
            return fields.pop(name) if str(fields[name]).isdigit() else None
    return None


def _field_paths(value: Any, path: str) -> Iterator[str]:
    """Yield the dotted path of each value that is set. An MPIJob's launcher pod counts as one."""
    if isinstance(value, dict) and not path.endswith(".Launcher.template"):
        for name, item in value.items():
            yield from _field_paths(item, f"{path}.{name}" if path else str(name))
    elif isinstance(value, list) and value:
        for item in value:
            yield from _field_paths(item, path)
    elif value is not None:
        yield path


def replica_count(value: Any) -> int:
    """Return a number of pods, which is 1 by default. Raises ValueError."""
    if value is None:
        return 1
    if not isinstance(value, int) or value < 0:
        raise ValueError(f"replicas and parallelism must be whole numbers, not {quoted(str(value))}")
    return value


def mapping_at(fields: dict[str, Any], *path: str) -> dict[str, Any]:
    """Return a nested mapping, or an empty one if it is absent. Raises ValueError for another type."""
    for name in path:
        fields = fields.get(name) or {}
        if not isinstance(fields, dict):
            raise ValueError(f"{name} must be a mapping")
    return fields


def _list(fields: dict[str, Any], name: str) -> list[dict[str, Any]]:
    items = fields.get(name) or []
    if not isinstance(items, list) or not all(isinstance(item, dict) for item in items):
        raise ValueError(f"{name} must be a list of mappings")
    return items
