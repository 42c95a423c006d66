"""Make the network fail for the calling worker's present gloo connections. New connections are not affected."""

from __future__ import annotations

import ctypes
import socket
import struct

from keepstep.worker.groups import status
from keepstep.worker.groups.gloo import GlooFabric

_SO_ATTACH_FILTER, _SO_MAX_PACING_RATE = 26, 47
_BPF_RETURN = 6
UNLIMITED = -1


def own_fabric() -> GlooFabric:
    [fabric] = [groups.fabric for groups in status._statuses if groups.fabric is not None]
    return fabric


def drop_incoming() -> None:
    """Lose every packet without an error, as on a path through a faulty switch."""
    program = ctypes.create_string_buffer(struct.pack("HBBI", _BPF_RETURN, 0, 0, 0))
    _set_option(_SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))


def limit_outgoing(bytes_per_s: int) -> None:
    _set_option(_SO_MAX_PACING_RATE, bytes_per_s)


def _set_option(option: int, value: int | bytes) -> None:
    for connection in own_fabric()._connections():
        with connection:
            connection.setsockopt(socket.SOL_SOCKET, option, value)
