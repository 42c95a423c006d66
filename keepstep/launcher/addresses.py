"""Validate the embedded agent's advertised address and ports before anything is started."""

from __future__ import annotations

from keepstep.config.addresses import is_address, is_loopback, is_wildcard, own_address
from keepstep.config.options import NodeOptions, RunOptions
from keepstep.config.probed_networks import select_networks
from keepstep.controller.api.server import bind
from keepstep.errors import UsageError


def advertised(options: RunOptions, bound: str) -> str:
    """Return the address that this node's workers advertise. Raises UsageError if it is not reachable."""
    endpoint = options.endpoint
    if endpoint is None or options.node is None:
        return bound
    loops_back = is_loopback(bound) and not is_address(endpoint.host) and endpoint.host != "localhost"
    if loops_back and options.nnodes > 1:
        raise UsageError(
            f"{endpoint.host} resolves to {bound} on this machine (see /etc/hosts), which no other "
            "node can reach: pass the machine's address to --rdzv-endpoint, or use --bind "
            "ADDRESS:PORT on this node"
        )
    if options.node.advertise is not None:
        return own_address(options.node.advertise, "--advertise")
    if not is_wildcard(bound):
        return bound
    if is_wildcard(endpoint.host):
        raise UsageError(
            f"--bind {options.bind} does not determine this node's address: add --advertise ADDRESS"
        )
    return own_address(endpoint.host, "--rdzv-endpoint")


def check_ports_free(node: NodeOptions | None, advertise: str) -> None:
    """Raise UsageError if the agent cannot listen on its configured ports."""
    if node is None:
        return
    if node.net_address is not None:
        select_networks(node.net_address)
    asked = [("--peer-port", advertise, node.peer_port)]
    if node.metrics is not None:
        asked.append(("--metrics-port", node.metrics.host, node.metrics.port))
    for flag, host, port in asked:
        try:
            bind(host, port).close()
        except UsageError as error:
            raise UsageError(f"{flag}: {error}") from None
