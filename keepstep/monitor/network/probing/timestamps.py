"""Requests and parses kernel timestamps (Documentation/networking/timestamping.rst in Linux)."""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Callable, Sequence

from keepstep.monitor.network.probing.hardware import MAX_NIC_LATENCY_NS, HardwareClock

Clock = Callable[[int], int]
Ancillary = Sequence[tuple[int, int, bytes]]

SO_TIMESTAMPING = 37
# SOF_TIMESTAMPING_*. Without OPT_TSONLY, a transmit timestamp comes back with its packet. The counter of
# OPT_ID is no substitute, because a failed send may or may not advance it.
_SOFTWARE = 1 << 1 | 1 << 3 | 1 << 4  # TX_SOFTWARE, RX_SOFTWARE, SOFTWARE
_HARDWARE = 1 << 0 | 1 << 2 | 1 << 6 | 1 << 14  # TX_HARDWARE, RX_HARDWARE, RAW_HARDWARE, OPT_TX_SWHW
_SCM_TIMESTAMPING = struct.Struct("llllll")  # three timespecs: software, unused and hardware
_EXTENDED_ERRORS = ((socket.IPPROTO_IP, 11), (socket.IPPROTO_IPV6, 25))  # IP_RECVERR and IPV6_RECVERR
_SO_EE_ORIGIN_TIMESTAMPING = 4

# User time replaces receive timestamps after this many datagrams in a row came without one.
MAX_UNSTAMPED = 64


def is_transmit_timestamp(ancillary: Ancillary) -> bool:
    """Return whether a message from the error queue is a timestamp rather than an error."""
    for level, kind, data in ancillary:
        if (level, kind) in _EXTENDED_ERRORS:
            return len(data) > 4 and data[4] == _SO_EE_ORIGIN_TIMESTAMPING
    return False


class PacketTimestamps:
    """Gives all timestamps on the system clock, after passing them through `clock`."""

    def __init__(self, clock: Clock | None = None, hardware: HardwareClock | None = None) -> None:
        self._clock: Clock = clock or int
        self.hardware = hardware
        self._unstamped = 0

    @property
    def receives_in_user_time(self) -> bool:
        """Whether datagrams must be read as soon as they arrive, because the kernel does not stamp them."""
        return self._unstamped >= MAX_UNSTAMPED

    def enable(self, udp: socket.socket) -> None:
        """Ask for the best timestamps that the kernel accepts."""
        for flags in (_SOFTWARE | _HARDWARE, _SOFTWARE) if self.hardware else (_SOFTWARE,):
            try:
                udp.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPING, flags)
            except OSError:
                continue
            return
        self._unstamped = MAX_UNSTAMPED

    def now_ns(self) -> int:
        """Return the current time."""
        return self._clock(time.time_ns())

    def parse(self, ancillary: Ancillary) -> tuple[int | None, int | None]:
        """Return the software and the hardware timestamp of a message."""
        for level, kind, data in ancillary:
            if kind == SO_TIMESTAMPING and level == socket.SOL_SOCKET and len(data) >= _SCM_TIMESTAMPING.size:
                seconds, nanoseconds, _, _, nic_seconds, nic_nanoseconds = _SCM_TIMESTAMPING.unpack_from(data)
                software_ns, nic_ns = seconds * 10**9 + nanoseconds, nic_seconds * 10**9 + nic_nanoseconds
                hardware_ns = self.hardware.to_system(nic_ns) if nic_ns and self.hardware else None
                return (
                    self._clock(software_ns) if software_ns else None,
                    self._clock(hardware_ns) if hardware_ns else None,
                )
        return None, None

    def received_ns(self, ancillary: Ancillary) -> int | None:
        """Return when a datagram arrived, or None if that is unknown."""
        software_ns, hardware_ns = self.parse(ancillary)
        software_ns = software_ns or hardware_ns
        if software_ns is None:
            # The kernel starts stamping shortly after the first socket asks for it.
            was_prompt = self.receives_in_user_time
            self._unstamped += 1
            return self.now_ns() if was_prompt else None
        self._unstamped = 0
        # The NIC sees a packet shortly before the kernel does. Any other time is from another NIC's clock.
        if hardware_ns is not None and 0 <= software_ns - hardware_ns <= MAX_NIC_LATENCY_NS:
            return hardware_ns
        return software_ns
