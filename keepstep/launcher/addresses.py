"""Validate the embedded agent's advertised address and ports before anything is started."""

from __future__ import annotations

from collections.abc import Callable

from keepstep.config.addresses import is_address, is_loopback, is_wildcard, node_addresses, own_address
from keepstep.config.options import NodeOptions, RunOptions
from keepstep.config.probed_networks import select_networks
from keepstep.controller.api.server import bind
from keepstep.errors import UsageError


def advertised(options: RunOptions, bound: str, log_line: Callable[[str, str], None]) -> tuple[str, str]:
    """Return the embedded agent's `node_addresses`. Raises UsageError if they are not reachable."""
    endpoint = options.endpoint
    if endpoint is None or options.node is None:
        return bound, bound
    loops_back = is_loopback(bound) and not is_address(endpoint.host) and endpoint.host != "localhost"
    if loops_back and options.nnodes > 1:
        raise UsageError(
            f"{endpoint.host} resolves to {bound} on this machine (see /etc/hosts), which no other "
            "node can reach: pass the machine's address to --rdzv-endpoint, or use --bind "
            "ADDRESS:PORT on this node"
        )
    if not is_wildcard(bound):
        return node_addresses(options.node.advertise, bound, log_line)
    if options.node.advertise is not None:
        address = own_address(options.node.advertise, "--advertise")
        return address, address
    if is_wildcard(endpoint.host):
        raise UsageError(
            f"--bind {options.bind} does not determine this node's address: add --advertise ADDRESS"
        )
    return node_addresses(None, own_address(endpoint.host, "--rdzv-endpoint"), log_line)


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
