"""What two probers count and measure, on simulated time."""

import random
from functools import partial

import pytest

from keepstep.monitor.network.encoding import decode_report, encode_message
from keepstep.monitor.network.probing import packets, receiver
from tests.support.simulated_probers import DELAY_NS, KEY, World, missing

NONE = [0] * 16


def measure(world, window=1):
    world.run(0, 1, 2, 3)
    source, target = world.a.reports[window], world.b.reports[window]
    assert decode_report(encode_message(target)) == target
    return source.outbound[0].sent, target.inbound[0]


def probe(key=KEY, *, window=0, source=1, target=2, pair=10**6, collector=1):
    return packets.ProbeSigner(key).pack_pair((collector, window, source, target, pair, 0))[0]


def test_every_probe_is_counted_and_timed_across_a_clock_offset():
    world = World()
    world.b.offset_ns = 5_000_000
    sent, inbound = measure(world)
    assert 570 <= sum(sent) <= 630 and max(sent) - min(sent) <= 4
    assert inbound.received == inbound.idle_trials == sent
    assert inbound.line[1] == 5_000_000 + DELAY_NS and inbound.excess_ns == (0, 0, 0)
    assert not +world.b.rejected


def test_loss_on_an_idle_flow_differs_from_loss_behind_a_queue():
    world = World()

    def path(data, header):
        if header.flow in (3, 4) and header.second:
            return []
        return [(DELAY_NS + (2_000_000 if header.flow == 4 else 0), data)]

    world.a.path = path
    sent, inbound = measure(world)
    assert inbound.received[3:6] == (sent[3] // 2, sent[4] // 2, sent[5])
    assert inbound.idle_lost[3:6] == (sent[3] // 2, 0, 0)
    assert inbound.idle_trials[4] == 0 and inbound.flow_p50_ns[3:5] == (0, 2_000_000)


def test_total_loss_is_reported_by_both_ends():
    world = World()
    world.a.path = world.b.path = lambda *_: []
    sent, inbound = measure(world)
    assert min(sent) > 0 and sum(inbound.received) == 0
    assert (inbound.envelope, inbound.line, inbound.excess_ns) == ((), None, None)


def test_the_only_working_flow_carries_its_own_timestamps():
    world = World()
    world.a.path = lambda data, header: [(DELAY_NS, data)] if header.flow == 7 else []
    sent, inbound = measure(world)
    assert inbound.idle_trials[7] == sent[7] == sum(inbound.received)


def test_probes_count_when_all_their_timestamps_are_lost():
    world = World()
    world.a.path = lambda data, header: [(DELAY_NS, data)] if header.pair == 1 else []
    _, inbound = measure(world, window=0)
    assert sum(inbound.received) == 2 and sum(inbound.idle_trials) == 0 and inbound.line is None


def test_damage_to_any_byte_is_corruption_on_that_flow():
    world, damaged = World(), []

    def path(data, header):
        if header.window == 1 and header.flow < 8 and len(damaged) < len(data):
            data = bytearray(data)
            data[len(damaged)] ^= 0x80
            damaged.append(header.flow)
        return [(DELAY_NS, bytes(data))]

    world.a.path = path
    _, inbound = measure(world)
    assert sum(inbound.corrupt) == packets.PROBE_BYTES and not +world.b.rejected
    assert list(inbound.corrupt) == missing(world.a.reports[1], world.b.reports[1])


def test_duplicates_are_counted_once_even_after_their_window():
    world = World()
    world.a.path = lambda data, _: [(DELAY_NS, data), (900_000, data), (2_500_000_000, data)]
    sent, inbound = measure(world)
    assert inbound.received == sent and inbound.excess_ns == (0, 0, 0)
    assert world.b.rejected["replayed"] > sum(sent) < world.b.rejected["stale"]


@pytest.mark.parametrize(
    ("flow", "data", "reason"),
    [
        (0, b"", "garbage"),
        (0, probe() + b"x", "garbage"),
        (0, bytes(range(packets.PROBE_BYTES)), "garbage"),
        (0, probe(packets.derive_key("another token")), "unauthenticated"),
        (0, probe(target=99), "stale"),
        (0, probe(source=2, target=1), "stale"),
        (1, probe(), "replayed"),
        (0, probe(source=99), "unenrolled"),
    ],
    ids=["empty", "long", "noise", "wrong-key", "restarted", "reflected", "other-port", "unenrolled"],
)
def test_bad_datagrams_are_counted_and_change_no_result(flow, data, reason):
    world = World()
    world.after(1000, partial(world.b.receive, flow, data))
    sent, inbound = measure(world, window=0)
    assert +world.b.rejected == {reason: 1}
    assert inbound.received == sent and sum(inbound.corrupt) == 0


def test_a_damaged_probe_from_another_address_is_garbage():
    world = World()
    world.run(0)
    world.b.receive(0, probe()[:-4] + b"xxxx", "192.0.2.77")
    assert +world.b.rejected == {"garbage": 1}


@pytest.mark.parametrize("silently", [False, True], ids=["send-error", "queue-drop"])
@pytest.mark.parametrize("second", [False, True])
def test_probes_dropped_by_the_sending_host_are_not_lost(silently, second):
    world = World()

    def leaves(header):
        return header.pair % 5 != 0 or header.second != second

    if silently:
        world.a.stamps = leaves
        world.a.path = lambda data, header: [(DELAY_NS, data)] if leaves(header) else []
    else:
        world.a.accepts = leaves
    sent, inbound = measure(world)
    assert inbound.received == sent and sum(inbound.idle_lost) == 0 and world.a.rejected["unsent"] > 0


def test_an_unreachable_neighbour_is_loss_although_nothing_leaves():
    world = World()
    world.a.stamps, world.a.path = lambda _: False, lambda *_: []
    sent, inbound = measure(world)
    assert min(sent) > 0 and sum(inbound.received) == 0


def test_user_time_replaces_missing_transmit_timestamps():
    world = World()
    world.a.stamps = lambda _: False
    sent, inbound = measure(world)
    assert world.a.sender.timestamps == "user"
    assert inbound.received == sent and inbound.line[1] == DELAY_NS + 700


@pytest.mark.parametrize(("latency_ns", "used_ns"), [(3000, 3000), (-3000, 0), (10**9, 0), (None, 0)])
def test_hardware_transmit_timestamps_are_used_if_plausible(latency_ns, used_ns):
    world = World(hardware=True)
    world.a.nic_latency_ns = latency_ns
    sent, inbound = measure(world)
    assert inbound.line[1] == DELAY_NS - used_ns and inbound.idle_trials == sent
    assert world.a.sender.timestamps == ("software" if latency_ns is None else "hardware")


@pytest.mark.parametrize(("latency_ns", "source"), [(3000, "hardware"), (10**9, "user")])
def test_hardware_transmit_timestamps_need_no_software_ones(latency_ns, source):
    world = World(hardware=True)
    world.a.nic_latency_ns, world.a.stamps = latency_ns, lambda _: False
    sent, inbound = measure(world)
    assert inbound.received == sent and not world.a.rejected
    assert world.a.sender.timestamps == source
    assert inbound.line[1] == DELAY_NS + (700 if source == "user" else -latency_ns)


def test_probes_that_precede_the_receivers_first_plan_are_not_lost():
    world = World()
    world.a.plan(0)
    world.wait(0.4)
    world.b.plan(0)
    world.wait(0.6)
    world.run(1, 2)
    assert missing(world.a.reports[0], world.b.reports[0]) == NONE


def test_a_window_with_one_sided_enrolment_is_not_compared():
    world = World()
    world.a.plan(0)
    world.b.plan(0, enrolled=False)
    world.wait(1)
    world.run(1, 2, 3)
    a, b = world.a.reports, world.b.reports
    assert missing(a[0], b[0]) is None and missing(b[0], a[0]) is None
    assert missing(a[1], b[1]) == missing(b[1], a[1]) == NONE


def test_probing_stops_without_plans():
    world = World()
    world.run(0)
    world.wait(10)
    world.run(1, 2)
    assert sum(world.a.reports[0].outbound[0].sent) < 800


def test_repeated_and_overtaken_plans_change_nothing():
    world = World()
    world.run(0, 1, 2)
    assert world.b.plan(2).window is None and world.b.plan(1, enrolled=False).window is None
    world.run(3, 4)
    assert all(missing(world.a.reports[n], world.b.reports[n]) == NONE for n in range(3))


def test_a_new_collector_does_not_inherit_windows():
    world = World()
    world.run(0, 1)
    world.a.plan(0, collector=2)
    world.wait(0.3)
    world.b.plan(0, collector=2)
    world.wait(0.7)
    world.run(1, 2, collector=2)
    assert world.b.reports[0].collector == 2 and missing(world.a.reports[0], world.b.reports[0]) == NONE


def test_a_host_two_windows_behind_reports_no_loss():
    world = World()
    for window in range(5):
        world.after(window * 10**9, partial(world.b.plan, window))
        world.after(window * 10**9 + 1_600_000_000, partial(world.a.plan, window))
    world.wait(7)
    assert 1 in world.a.reports and missing(world.a.reports[1], world.b.reports[1]) is None


def test_late_plans_are_not_loss_while_the_reverse_path_is_down():
    world = World()
    world.b.path = lambda *_: []
    for window, late_s in enumerate([1.7, 1.2, 0.3]):
        world.after(window * 10**9, partial(world.b.plan, window))
        world.after(round((window + late_s) * 1e9), partial(world.a.plan, window))
    world.wait(3)
    assert missing(world.a.reports.get(0), world.b.reports[0]) is None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_late_lost_and_reordered_plans_never_become_loss(seed):
    world, rng = World(), random.Random(seed)
    for window in range(20):
        for host in (world.a, world.b):
            late_s = rng.choice([0, 0, 0, rng.uniform(0, 1), rng.uniform(0, 4), 100])
            world.after(round((window + late_s) * 1e9), partial(host.plan, window))
    world.wait(24)
    a, b = world.a.reports, world.b.reports
    results = [missing(one.get(n), other.get(n)) for n in range(20) for one, other in ((a, b), (b, a))]
    assert NONE in results and all(result in (None, NONE) for result in results)


def test_a_step_marks_its_window_and_not_later_ones():
    world = World()
    world.after(1_500_000_000, lambda: setattr(world.b, "offset_ns", -3600 * 10**9))
    measure(world)
    world.run(4)
    assert world.b.reports[1].stepped and not world.b.reports[2].stepped and not world.a.reports[1].stepped
    assert missing(world.a.reports[1], world.b.reports[1]) == NONE


def test_too_many_open_windows_are_an_overflow_and_not_loss(monkeypatch):
    monkeypatch.setattr(receiver, "MAX_OPEN_WINDOWS", 8)
    world = World()
    world.run(0)
    for collector in range(10, 30):
        world.b.receive(0, probe(collector=collector))
    world.run(*range(1, 7))
    assert world.b.reports[0].overflowed and missing(world.a.reports[4], world.b.reports[4]) == NONE
