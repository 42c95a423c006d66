"""Build the fleet monitor's prober for this node's agent."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from keepstep.config.options import NodeOptions
from keepstep.config.probed_networks import find_networks, select_networks
from keepstep.core.devices import visible_devices
from keepstep.core.events import OTHERS, UNKNOWN
from keepstep.monitor.network.messages import ProbedNetwork
from keepstep.monitor.network.probing.process import ProberProcess
from keepstep.monitor.source import NotHereError, Place
from keepstep.monitor.sources.infiniband import PORTS, InfinibandSource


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

    def networks() -> dict[str, ProbedNetwork]:
        place = Place(name, node.slots, visible_devices(os.environ.get("CUDA_VISIBLE_DEVICES")))
        unused = unused_rdma_ports(place, Path(node.sources.of("infiniband", "root", PORTS)))
        return find_networks(
            node.net_address, control_address, advertise, node.net_traffic_class, unused_ports=unused
        )

    return ProberProcess(
        name,
        networks,
        token,
        first_port=node.net_port,
        log_line=lambda text: log_line(text, "warning"),
    )


def unused_rdma_ports(place: Place, root: Path) -> set[str]:
    """Return the ports whose counters could not drain this node. Their probes must not drain it either."""
    source = InfinibandSource(place, root)
    try:
        source.start()
    except NotHereError:
        return set()
    return {signal.device for signal in source.poll(0.0) if signal.whose in (OTHERS, UNKNOWN)}
