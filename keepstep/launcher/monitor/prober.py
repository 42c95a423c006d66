"""Creates this host's prober, after checking what the user can fix."""

from __future__ import annotations

import itertools
import socket
from functools import partial

from keepstep.config.monitor import ProberOptions
from keepstep.config.probed_networks import find_networks
from keepstep.errors import UsageError, in_short
from keepstep.launcher.monitor.lifetime import LogLine
from keepstep.monitor.network.messages import FLOWS_PER_PAIR
from keepstep.monitor.network.probing.process import ProberProcess


def make_prober(options: ProberOptions, control_address: str, token: str, log_line: LogLine) -> ProberProcess:
    """Return a prober that starts with its first plan. Raises UsageError if its ports are unavailable."""
    first = options.first_port
    networks = partial(find_networks, options.selection, control_address, None, options.traffic_class)
    for address, port in itertools.product(networks(), range(first, first + FLOWS_PER_PAIR) if first else ()):
        try:
            with socket.socket(
                socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM
            ) as sock:
                sock.bind((address, port))
        except OSError as error:
            raise UsageError(
                f"--net-port {first}: cannot use UDP port {port} on {address} ({in_short(error)}): choose "
                f"the first of {FLOWS_PER_PAIR} free ports"
            ) from None
    return ProberProcess(
        options.host, networks, token, first_port=first, log_line=lambda text: log_line(text, "warning")
    )
