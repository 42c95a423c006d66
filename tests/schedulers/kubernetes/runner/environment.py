"""Resolve a container's environment variables and `$(NAME)` references, as the kubelet does."""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping

from tests.schedulers.kubernetes.api import Api, ApiError, Object, path_of
from tests.schedulers.kubernetes.runner import ConfigError, UnsupportedError
from tests.schedulers.kubernetes.runner.network import API_PORT, GATEWAY

REFERENCE = re.compile(r"\$\$|\$\(([^)]*)\)")
KEYED_FIELD = re.compile(r"metadata\.(labels|annotations)\['(.*)'\]")


def expand(text: str, variables: Mapping[str, str]) -> str:
    """Replace `$(NAME)` if NAME is defined, and `$$` by `$`."""
    return REFERENCE.sub(lambda found: "$" if found[0] == "$$" else variables.get(found[1], found[0]), text)


def field_of(pod: Object, path: str) -> str:
    """Return a field of the downward API."""
    if keyed := KEYED_FIELD.fullmatch(path):
        return str(pod["metadata"].get(keyed[1], {}).get(keyed[2], ""))
    section, name = path.split(".")
    if not isinstance(value := pod[section].get(name), str):
        raise UnsupportedError(f"the downward API field {path}")
    return value


def data_of(api: Api, pod: Object, resource: str, name: str, optional: bool) -> dict[str, bytes]:
    """Return the content of a Secret or ConfigMap."""
    try:
        found = api.get(path_of(resource, pod["metadata"]["namespace"], name))
    except ApiError as error:
        if error.code != 404:
            raise
        if optional:
            return {}
        raise ConfigError(f'{resource[:-1]} "{name}" not found') from None
    secret = resource == "secrets"
    encoded, plain = (
        found.get("data" if secret else "binaryData", {}),
        {} if secret else found.get("data", {}),
    )
    return {key: base64.b64decode(text) for key, text in encoded.items()} | {
        key: text.encode() for key, text in plain.items()
    }


def variables_of(api: Api, pod: Object, container: Object) -> dict[str, str]:
    variables = {"KUBERNETES_SERVICE_HOST": GATEWAY, "KUBERNETES_SERVICE_PORT": str(API_PORT)}
    for source in container.get("envFrom", ()):
        resource, key = ("secrets", "secretRef") if "secretRef" in source else ("configmaps", "configMapRef")
        data = data_of(api, pod, resource, source[key]["name"], source[key].get("optional", False))
        variables |= {source.get("prefix", "") + name: value.decode() for name, value in data.items()}
    for entry in container.get("env", ()):
        if "valueFrom" not in entry:
            variables[entry["name"]] = expand(entry.get("value", ""), variables)
        elif (value := _value_from(api, pod, entry["valueFrom"])) is not None:
            variables[entry["name"]] = value
    return variables


def _value_from(api: Api, pod: Object, source: Object) -> str | None:
    [(kind, reference)] = source.items()
    if kind == "fieldRef":
        return field_of(pod, reference["fieldPath"])
    resource = {"secretKeyRef": "secrets", "configMapKeyRef": "configmaps"}.get(kind)
    if resource is None:
        raise UnsupportedError(f"valueFrom.{kind}")
    optional = reference.get("optional", False)
    value = data_of(api, pod, resource, reference["name"], optional).get(reference["key"])
    if value is None and not optional:
        raise ConfigError(f"couldn't find key {reference['key']} in {reference['name']}")
    return None if value is None else value.decode()
