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
    """An object of the file. A bare template has no `kind`, and an object such as a Service has no `pods`."""

    kind: str
    metadata: dict[str, Any]
    pods: list[FoundPod] = field(default_factory=list)
    ranks_per_node: Any = None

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
        yield FileObject(
            kind=kind,
            metadata=mapping_at(document, "metadata"),
            pods=[pod for pod in _pods(kind, document) if pod.template is not None],
            ranks_per_node=_ranks_per_node(mapping_at(document, "spec")) if kind in _REPLICA_FIELDS else None,
        )


def _pods(kind: str, document: dict[str, Any]) -> Iterator[FoundPod]:
    if kind in ("", "Pod"):
        yield FoundPod(template=document)
    elif kind == "PodTemplate":
        yield FoundPod(template=document.get("template"))
    elif kind == "CronJob":
        yield from _pods("Job", mapping_at(document, "spec", "jobTemplate"))
    elif kind == "Job":
        spec = mapping_at(document, "spec")
        yield FoundPod(template=spec.get("template"), replicas=spec.get("parallelism"))
        for task in _list(spec, "tasks"):  # Volcano's Job
            yield _role(str(task.get("name")), task)
    elif kind in _REPLICA_FIELDS:
        roles = mapping_at(document, "spec", _REPLICA_FIELDS[kind])
        yield from (_role(name, mapping_at(roles, name)) for name in roles if name != "Launcher")
    elif kind == "JobSet":
        for job in _list(mapping_at(document, "spec"), "replicatedJobs"):
            spec = mapping_at(job, "template", "spec")
            replicas = replica_count(job.get("replicas")) * replica_count(spec.get("parallelism"))
            yield FoundPod(template=spec.get("template"), role=str(job.get("name")), replicas=replicas)


def _role(name: str, spec: dict[str, Any]) -> FoundPod:
    return FoundPod(template=spec.get("template"), role=name, replicas=spec.get("replicas"))


def _ranks_per_node(spec: dict[str, Any]) -> Any:
    elastic = mapping_at(spec, "elasticPolicy")
    return spec.get("nprocPerNode") or elastic.get("nProcPerNode") or spec.get("slotsPerWorker")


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
