"""Plans and reports survive encoding, and nothing malformed is decoded."""

import random
from dataclasses import replace

import pytest

from keepstep.errors import WireError
from keepstep.monitor.network import encoding
from keepstep.monitor.network.encoding import decode_plan, decode_report, encode_message
from keepstep.monitor.network.messages import Inbound, Outbound, ProbePlan, ProberEndpoint, Report

PEER = ProberEndpoint("nöde\n", 2**64 - 1, "2001:db8::1", tuple(range(1, 17)))
PLAN = ProbePlan(collector=7, window=3, window_s=2.0, peers=(PEER,), drift_ppb={"b": -1.5}, retrace=("b",))
COUNTS, DELAYS = (3,) * 16, (None, 5) * 8
INBOUND = Inbound(
    peer="b",
    incarnation=1,
    received=COUNTS,
    corrupt=COUNTS,
    idle_trials=COUNTS,
    idle_lost=COUNTS,
    envelope=((2**62 + 1, -5), (2**62 + 2, 7)),
    line=(1, 2),
    excess_ns=(0, 1, 2),
    flow_min_ns=DELAYS,
    flow_p50_ns=DELAYS,
    flow_p90_ns=DELAYS,
)
OUTBOUND = Outbound(peer="b", incarnation=1, sent=COUNTS, hops=(None, ("192.0.2.1", "")) * 8)
REPORT = Report(
    endpoint=PEER, collector=7, window=1, outbound=(OUTBOUND,), inbound=(INBOUND,), rejected={"garbage": 1}
)


def test_messages_survive_encoding():
    assert decode_plan(encode_message(PLAN)) == PLAN and decode_report(encode_message(REPORT)) == REPORT


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        ({"window": -1}, "window: expected int from 0"),
        ({"window": True}, "got True"),
        ({"window_s": float("nan")}, "window_s: .* got nan"),
        ({"trace": 1}, "trace: "),
        ({"peers": (PEER, PEER)}, "listed twice"),
        ({"peers": (PEER,) * 65}, "at most 64 items, got 65"),
        ({"peers": (replace(PEER, address="example.invalid"),)}, "peers: address: expected an IP address"),
        ({"peers": (replace(PEER, address="224.0.0.1"),)}, "of one host"),
        ({"peers": (replace(PEER, address=""),)}, "of one host"),
        ({"peers": (replace(PEER, ports=(0,) * 16),)}, "ports: expected int from 1"),
    ],
)
def test_a_bad_plan_is_rejected_with_its_field(change, complaint):
    with pytest.raises(WireError, match=complaint):
        decode_plan(encode_message(replace(PLAN, **change)))


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        ({"timestamps": "atomic"}, "hardware or software or user"),
        ({"inbound": (replace(INBOUND, received=(1,)),)}, "received: expected a list of 16"),
        ({"inbound": (replace(INBOUND, envelope=((2, 0), (2, 1))),)}, "time order"),
        ({"outbound": (replace(OUTBOUND, hops=(("<b>",),) * 16),)}, "hops: expected an IP address"),
        ({"outbound": (OUTBOUND, OUTBOUND)}, "listed twice"),
    ],
)
def test_a_bad_report_is_rejected_with_its_field(change, complaint):
    with pytest.raises(WireError, match=complaint):
        decode_report(encode_message(replace(REPORT, **change)))


@pytest.mark.parametrize(
    "data",
    [b"", b"\xff", b"{}", b"[1,[]]", b"[" * 10**5, b"9" * 10**5, encode_message(PLAN)],
    ids=["empty", "binary", "object", "version", "deep", "huge-number", "plan"],
)
def test_other_bytes_are_not_a_report(data):
    with pytest.raises(WireError):
        decode_report(data)


@pytest.mark.parametrize(("count", "complaint"), [(2, "a network is listed twice"), (21, "limit of 20")])
def test_a_host_reports_each_network_once(count, complaint):
    with pytest.raises(WireError, match=complaint):
        encoding.decode_reports(encoding.encode_lines([REPORT] * count))


def test_an_oversized_message_is_rejected():
    with pytest.raises(WireError, match="limit"):
        decode_plan(encode_message(PLAN) + b" " * encoding.MAX_MESSAGE_BYTES)


def test_mutations_raise_only_wire_errors_of_one_line():
    rng, complaints = random.Random(0), []
    pieces = [b"", b"null", b"[]", b"{}", b'"\\n"', b"-", b"1e999", b"true", b",", b"0.5"]
    for data, decode in [(encode_message(PLAN), decode_plan), (encode_message(REPORT), decode_report)] * 1000:
        at = rng.randrange(len(data))
        try:
            decode(data[:at] + rng.choice(pieces) + data[at + rng.randrange(3) :])
        except WireError as error:
            complaints.append(str(error))
    assert complaints and all(line.isprintable() and len(line) < 200 for line in complaints)
