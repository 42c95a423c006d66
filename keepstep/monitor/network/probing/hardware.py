"""Finds a NIC that already timestamps all packets, and maps its clock to the system clock.

The NIC's configuration is only read. Changing it needs root and would disturb a PTP daemon.
"""

from __future__ import annotations

import array
import fcntl
import os
import socket
import struct
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path

# From linux/sockios.h, linux/net_tstamp.h and linux/ethtool.h.
_SIOCGIFADDR, _SIOCETHTOOL, _SIOCGHWTSTAMP = 0x8915, 0x8946, 0x89B1
_HWTSTAMP_TX_ON, _HWTSTAMP_FILTER_ALL = 1, 1
_ETHTOOL_GET_TS_INFO, _TS_INFO_WORDS = 0x41, 11
_IFREQ_BYTES = 40

MAX_NIC_LATENCY_NS = 1_000_000  # between a packet's software and hardware timestamps
MAX_READING_NS = 10_000  # a slower reading of the NIC's clock was interrupted
_MAX_SAMPLE_GAP_NS = 200_000_000
_MAX_DRIFT = 1e-3


class HardwareClock:
    """Interpolates between simultaneous readings of a NIC's clock and the system clock.

    `share` is this network's part of the prober's turns, each of which takes one reading.
    """

    def __init__(
        self, nic_ns: Callable[[], int], system_ns: Callable[[], int] = time.time_ns, share: float = 1.0
    ) -> None:
        self._nic_ns, self._system_ns = nic_ns, system_ns
        self._max_gap_ns = _MAX_SAMPLE_GAP_NS / share
        self._samples: deque[tuple[int, int]] = deque(maxlen=16)  # newest first

    def sample(self) -> None:
        """Read both clocks. Call this before reading the timestamps that were taken since the last call."""
        try:
            readings = [(self._system_ns(), self._nic_ns(), self._system_ns()) for _ in range(3)]
        except OSError:
            self._samples.clear()
            return
        before_ns, nic_ns, after_ns = min(readings, key=lambda reading: abs(reading[2] - reading[0]))
        if 0 <= after_ns - before_ns <= MAX_READING_NS:
            self._samples.appendleft((nic_ns, (before_ns + after_ns) // 2))

    def to_system(self, nic_ns: int) -> int | None:
        """Return the system time of a hardware timestamp, or None unless two close readings enclose it."""
        later = None
        for earlier in self._samples:
            if later is not None and earlier[0] <= nic_ns < later[0]:
                span_ns, system_span_ns = later[0] - earlier[0], later[1] - earlier[1]
                if span_ns > self._max_gap_ns or abs(system_span_ns - span_ns) > span_ns * _MAX_DRIFT:
                    return None
                return earlier[1] + (nic_ns - earlier[0]) * system_span_ns // span_ns
            later = earlier
        return None


def open_hardware_clock(address: str, share: float = 1.0) -> HardwareClock | None:
    """Return the clock of the NIC that has `address`, if it timestamps every packet and may be read."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
            interface = _interface_with(control, address)
            if interface is None:
                return None
            _, transmit, receive = _query(control, _SIOCGHWTSTAMP, interface, [0, 0, 0])
            if (transmit, receive) != (_HWTSTAMP_TX_ON, _HWTSTAMP_FILTER_ALL):
                return None
            request = [_ETHTOOL_GET_TS_INFO] + [0] * (_TS_INFO_WORDS - 1)
            index = _query(control, _SIOCETHTOOL, interface, request)[2]
        # The descriptor stays open for the life of the process.
        clock_id = (~os.open(f"/dev/ptp{index}", os.O_RDONLY) << 3) | 3  # FD_TO_CLOCKID in clock_gettime(2)
    except OSError:
        return None
    return HardwareClock(lambda: time.clock_gettime_ns(clock_id), share=share)


def _interface_with(control: socket.socket, address: str) -> str | None:
    if ":" in address:
        wanted = socket.inet_pton(socket.AF_INET6, address).hex()
        rows = [line.split() for line in os.fsdecode(Path("/proc/net/if_inet6").read_bytes()).splitlines()]
        return next((row[-1] for row in rows if row[0] == wanted), None)
    for _, name in socket.if_nameindex():
        try:
            reply = fcntl.ioctl(control, _SIOCGIFADDR, os.fsencode(name).ljust(_IFREQ_BYTES, b"\0"))
        except OSError:
            continue  # it has no IPv4 address
        if reply[20:24] == socket.inet_aton(address):
            return name
    return None


def _query(control: socket.socket, request: int, interface: str, words: list[int]) -> list[int]:
    """Run an ioctl whose `ifr_data` points to a structure of 32-bit fields, and return those fields."""
    data = array.array("i", words)
    ifreq = struct.pack("16sP", os.fsencode(interface), data.buffer_info()[0])
    fcntl.ioctl(control, request, ifreq.ljust(_IFREQ_BYTES, b"\0"))
    return data.tolist()
