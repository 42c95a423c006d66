"""Build the fleet monitor's prober for this node's agent."""

from __future__ import annotations

from collections.abc import Callable

from keepstep.config.addresses import own_address
from keepstep.config.options import NodeOptions
from keepstep.monitor.network.probing.process import ProberProcess


def prober_address(node: NodeOptions, advertise: str) -> str:
    """Return the address that peers probe. Raises UsageError if it is not this machine's."""
    return advertise if node.net_address is None else own_address(node.net_address, "--net-address")


def build_prober(
    node: NodeOptions, name: str, advertise: str, token: str, log_line: Callable[[str, str], None]
) -> ProberProcess:
    """Return a prober whose process starts only if the job has the monitor on. Raises UsageError."""
    return ProberProcess(
        name,
        prober_address(node, advertise),
        token,
        first_port=node.net_port,
        log_line=lambda text: log_line(text, "warning"),
    )
