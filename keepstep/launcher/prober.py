"""Build the fleet monitor's prober for this node's agent."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from keepstep.config.options import NodeOptions
from keepstep.config.probed_networks import find_networks, select_networks
from keepstep.monitor.network.probing.process import ProberProcess


def build_prober(
    node: NodeOptions,
    name: str,
    advertise: str,
    control_address: str,
    token: str,
    log_line: Callable[[str, str], None],
) -> ProberProcess:
    """Return a prober whose process starts only if the job has the monitor on. Raises UsageError."""
    if node.net_address is not None:
        select_networks(node.net_address)
    return ProberProcess(
        name,
        partial(find_networks, node.net_address, control_address, advertise, node.net_traffic_class),
        token,
        first_port=node.net_port,
        log_line=lambda text: log_line(text, "warning"),
    )
