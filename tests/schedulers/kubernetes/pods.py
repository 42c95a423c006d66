"""Plain pods for tests."""

from __future__ import annotations

from tests.schedulers.kubernetes.api import Object
from tests.schedulers.kubernetes.cluster import IMAGE, Cluster

UID = 4321


def pod_of(name: str, *command: str) -> Object:
    """Return a pod that runs `command` once, at the `restricted` Pod Security level."""
    container = {
        "name": "main",
        "image": IMAGE,
        "command": command,
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
    }
    security = {
        "runAsNonRoot": True,
        "runAsUser": UID,
        "fsGroup": UID,
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    return {
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"restartPolicy": "Never", "securityContext": security, "containers": [container]},
    }


def wait_for_phase(cluster: Cluster, name: str, *phases: str) -> Object:
    """Return a pod once it is in one of `phases`. Fails if it ends in another."""

    def reached() -> Object:
        pod = cluster.get("pods", name)
        if (phase := pod["status"]["phase"]) in phases:
            return pod
        assert phase not in ("Succeeded", "Failed"), cluster.describe()
        return {}

    return cluster.wait_for(reached, f"{name} to be {' or '.join(phases)}")
