"""The pod network: one bridge, a namespace with a new address for each pod, and service names."""

from __future__ import annotations

import ipaddress
import subprocess
from collections.abc import Iterable
from pathlib import Path

from tests.schedulers.kubernetes.api import Object

GATEWAY, API_PORT = "10.244.0.1", 6443
NAMESPACES = Path("/run/netns")


def _ip(*commands: str, namespace: str = "") -> None:
    inside = ["-netns", namespace] if namespace else []
    subprocess.run(["ip", *inside, "-batch", "-"], input="\n".join(commands), text=True, check=True)


def create_bridge() -> None:
    NAMESPACES.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "netns", NAMESPACES], check=True)  # keeps pods' names private
    _ip(
        "link set lo up",
        "link add pods address 02:00:00:00:00:01 type bridge",  # else its address changes with its ports
        f"address add {GATEWAY}/16 dev pods",
        "link set pods up",
    )


class PodNetwork:
    """The network namespace of the `number`th pod. An address is never used twice."""

    def __init__(self, number: int) -> None:
        self._name = f"pod{number}"
        self.address = str(ipaddress.ip_address(GATEWAY) + number)
        self.path = NAMESPACES / self._name

    def create(self) -> None:
        _ip(
            f"netns add {self._name}",
            f"link add {self._name} type veth peer name eth0 netns {self._name}",
            f"link set {self._name} master pods up",
        )
        _ip(
            "link set lo up",
            f"address add {self.address}/16 dev eth0",
            "link set eth0 up",
            f"route add default via {GATEWAY}",
            namespace=self._name,
        )

    def remove(self) -> None:
        if self.path.exists():
            _ip(f"link delete {self._name}", f"netns delete {self._name}")


def service_records(slices: Iterable[Object], namespace: str) -> list[str]:
    """Return hosts file lines for the names that cluster DNS would resolve for a pod in `namespace`.

    There is no service proxy, so a service with a cluster IP also resolves to its pods.
    """
    lines = []
    for item in slices:
        service, home = (
            item["metadata"]["labels"]["kubernetes.io/service-name"],
            item["metadata"]["namespace"],
        )
        suffixes = [f".{home}.svc.cluster.local", f".{home}.svc", f".{home}", *([""] * (home == namespace))]
        for endpoint in item.get("endpoints") or ():
            if endpoint["conditions"].get("ready", True):
                names = [*([f"{endpoint['hostname']}.{service}"] if "hostname" in endpoint else []), service]
                address = endpoint["addresses"][0]
                lines += [" ".join([address, *(name + suffix for suffix in suffixes)]) for name in names]
    return lines
