"""Control messages, hardware clocks and steps. All inputs are constructed: no NIC takes part."""

import socket
import struct

import pytest

from keepstep.monitor.network.probing import hardware
from keepstep.monitor.network.probing.hardware import HardwareClock, open_hardware_clock
from keepstep.monitor.network.probing.steps import StepDetector
from keepstep.monitor.network.probing.timestamps import MAX_UNSTAMPED, PacketTimestamps, is_transmit_timestamp

SYSTEM_NS, NIC_NS, MS = 1_800_000_000 * 10**9, 37 * 10**9, 10**6


def message(software_ns=0, nic_ns=0):
    data = struct.pack("llllll", *divmod(software_ns, 10**9), 0, 0, *divmod(nic_ns, 10**9))
    return [(socket.IPPROTO_IP, socket.IP_TTL, b"\x40\0\0\0"), (socket.SOL_SOCKET, 37, data)]


def nic_clock(*samples, reading_ns=400):
    """Return a clock that was read at these (NIC, system) times."""
    nic = iter(NIC_NS + at for at, _ in samples for _ in range(3))
    system = iter(SYSTEM_NS + at + side * reading_ns // 2 for _, at in samples for side in (-1, 1) * 3)
    clock = HardwareClock(nic.__next__, system.__next__)
    for _ in samples:
        clock.sample()
    return clock


def test_a_hardware_timestamp_is_interpolated_and_then_mapped():
    timestamps = PacketTimestamps(lambda ns: ns + 7, nic_clock((0, 0), (40 * MS, 40 * MS + 4000)))
    expected_ns = SYSTEM_NS + 10 * MS + 1000 + 7
    assert timestamps.parse(message(nic_ns=NIC_NS + 10 * MS)) == (None, expected_ns)
    assert timestamps.received_ns(message(nic_ns=NIC_NS + 10 * MS)) == expected_ns
    assert timestamps.received_ns(message(SYSTEM_NS + 10 * MS + 9000, NIC_NS + 10 * MS)) == expected_ns


@pytest.mark.parametrize(
    "clock",
    [
        None,
        nic_clock((0, 0)),
        nic_clock((0, 0), (5 * MS, 5 * MS)),
        nic_clock((0, 0), (900 * MS, 900 * MS)),
        nic_clock((0, 0), (40 * MS, 41 * MS)),
        nic_clock((0, 0), (40 * MS, 40 * MS), reading_ns=50_000),
        nic_clock((0, MS), (40 * MS, 41 * MS)),
    ],
    ids=["none", "one-reading", "not-enclosed", "gap", "step", "interrupted", "after-software"],
)
def test_the_software_timestamp_is_used_when_the_mapping_is_doubtful(clock):
    software_ns = SYSTEM_NS + 10 * MS + 9000
    assert PacketTimestamps(None, clock).received_ns(message(software_ns, NIC_NS + 10 * MS)) == software_ns


def test_user_time_is_used_only_after_many_datagrams_without_a_timestamp():
    timestamps = PacketTimestamps()
    truncated = [(socket.SOL_SOCKET, 37, b"short")]
    assert {timestamps.received_ns(truncated) for _ in range(MAX_UNSTAMPED)} == {None}
    assert timestamps.receives_in_user_time and timestamps.received_ns([]) is not None
    assert timestamps.received_ns(message(SYSTEM_NS)) == SYSTEM_NS and not timestamps.receives_in_user_time


@pytest.mark.parametrize(("level", "kind", "origin"), [(0, 11, 4), (41, 25, 4), (0, 11, 2), (41, 25, 3)])
def test_an_icmp_error_with_a_timestamp_is_not_a_transmit_timestamp(level, kind, origin):
    error = (level, kind, struct.pack("IBBBBII", 42, origin, 0, 0, 0, 0, 0))
    assert is_transmit_timestamp([*message(SYSTEM_NS), error]) == (origin == 4)


@pytest.mark.parametrize("address", ["127.0.0.1", "::1", "192.0.2.1"])
def test_an_interface_without_hardware_timestamps_has_no_clock(address):
    assert open_hardware_clock(address) is None


@pytest.mark.parametrize(
    ("config", "opened"), [([0, 1, 1], ["/dev/ptp3"]), ([0, 0, 1], []), ([0, 1, 12], [])]
)
def test_only_a_nic_that_stamps_all_packets_is_opened(monkeypatch, config, opened):
    paths = []

    def deny(path, _flags):
        paths.append(path)
        raise PermissionError

    with monkeypatch.context() as patch:
        patch.setattr(hardware, "_query", lambda *args: config if len(args[3]) == 3 else [0x41, 0, 3])
        patch.setattr(hardware.os, "open", deny)
        assert open_hardware_clock("127.0.0.1") is None
    assert paths == opened


@pytest.mark.parametrize(
    ("readings", "max_drift", "steps"),
    [
        ([(1000, 1010, 1020)], 0, 0),
        ([(1000, 9 * MS, 9 * MS + 10), (10 * MS, 10 * MS, 90 * MS)], 0, 0),
        ([(1000, 2010, 1020), (5000, 6010, 5020)], 0, 1),
        ([(1000, 10, 1020)], 0, 1),
        ([(MS, 3 * MS, 9 * MS), (10 * MS, 11 * MS, 10 * MS)], 0, 1),
        ([(30 * MS, 30 * MS + 900, 30 * MS)], 1e-3, 0),
        ([(30 * MS, 31 * MS, 30 * MS)], 1e-3, 1),
    ],
    ids=["steady", "preempted", "forward", "backward", "while-preempted", "drift", "drift-and-step"],
)
def test_steps_are_told_from_preemption_and_drift(readings, max_drift, steps):
    """Each reading is (monotonic, system, monotonic)."""
    values = iter(value for reading in [(0, 10, 20), *readings] for value in reading)
    detector = StepDetector(values.__next__, max_drift, values.__next__)
    for _ in readings:
        detector.check(0.0)
    assert detector.steps == steps
