"""Encodes plans and reports as JSON. Decoding checks every type, range and size, and raises WireError.

A message is an array of its fields in the order of their definition, after the format's version. A host
gets and sends one line for each of its networks.
"""

from __future__ import annotations

import dataclasses
import ipaddress
import json
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from itertools import pairwise
from typing import Any

from keepstep.errors import WireError
from keepstep.monitor.network.messages import (
    FLOWS_PER_PAIR,
    MAX_NETWORKS,
    Inbound,
    Outbound,
    ProbedNetwork,
    ProbePlan,
    ProberEndpoint,
    Report,
)

VERSION = 2
MAX_MESSAGE_BYTES = 1 << 20
MAX_PEERS = 64
MAX_ENVELOPE_POINTS = 64
MAX_HOPS = 64
MAX_WINDOW_S = 3600.0

_Check = Callable[[Any], Any]


def decode_plan(data: bytes) -> ProbePlan:
    """Return the plan in `data`. Raises WireError."""
    plan: ProbePlan = _decode(data, "plan", _plan)
    _require_distinct("plan", [peer.host for peer in plan.peers])
    _require_distinct("plan", [peer.incarnation for peer in plan.peers])
    return plan


def decode_report(data: bytes) -> Report:
    """Return the report in `data`. Raises WireError."""
    report: Report = _decode(data, "report", _report)
    _require_distinct("report", [outbound.peer for outbound in report.outbound])
    _require_distinct("report", [inbound.peer for inbound in report.inbound])
    return report


def encode_lines(messages: Iterable[ProbePlan | Report]) -> bytes:
    """Return the bytes that `decode_plans` or `decode_reports` accepts."""
    return b"\n".join(map(encode_message, messages))


def decode_plans(data: bytes) -> list[ProbePlan]:
    """Return a host's plans, one for each network. Raises WireError."""
    plans = [decode_plan(line) for line in _lines(data, "plan")]
    _require_distinct("plan", [plan.network for plan in plans], "network")
    return plans


def decode_reports(data: bytes) -> list[Report]:
    """Return a host's reports, one for each network. Raises WireError."""
    reports = [decode_report(line) for line in _lines(data, "report")]
    _require_distinct("report", [report.network.name for report in reports], "network")
    return reports


def _lines(data: bytes, kind: str) -> list[bytes]:
    if data.count(b"\n") >= MAX_NETWORKS:
        raise WireError(f"probe {kind} has more than the limit of {MAX_NETWORKS} networks")
    return data.split(b"\n")


def encode_message(message: ProbePlan | Report) -> bytes:
    return json.dumps([VERSION, message], default=_plain, separators=(",", ":")).encode()


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return dict(value)
    return [getattr(value, field.name) for field in dataclasses.fields(value)]


def _decode(data: bytes, kind: str, check: _Check) -> Any:
    if len(data) > MAX_MESSAGE_BYTES:
        raise WireError(f"probe {kind} has {len(data)} bytes, but the limit is {MAX_MESSAGE_BYTES}")
    try:
        raw = json.loads(data.decode())
    except (ValueError, RecursionError):
        raise WireError(f"probe {kind} is not valid JSON") from None
    if type(raw) is not list or len(raw) != 2 or raw[0] != VERSION:
        raise WireError(f"probe {kind} is not in format {VERSION}: run one Keepstep version on all hosts")
    try:
        return check(raw[1])
    except WireError as error:
        raise WireError(f"bad probe {kind}: {error}") from None


def _require_distinct(kind: str, keys: list[Any], item: str = "peer") -> None:
    if len(set(keys)) != len(keys):
        raise WireError(f"bad probe {kind}: a {item} is listed twice")


def _expected(what: str, value: Any) -> WireError:
    shown = f"{len(value)} items" if isinstance(value, list | dict) else f"{value!r:.60}"
    return WireError(f"expected {what}, got {shown}")


def _number(low: float, high: float, *types: type) -> _Check:
    def check(value: Any) -> Any:
        if type(value) not in types or not low <= value <= high:
            raise _expected(f"{types[0].__name__} from {low} to {high}", value)
        return value

    return check


def _one_of(*choices: Any) -> _Check:
    def check(value: Any) -> Any:
        if type(value) is not type(choices[0]) or value not in choices:
            raise _expected(" or ".join(map(str, choices)), value)
        return value

    return check


def _name(value: Any) -> str:
    if type(value) is not str or not 0 < len(value) <= 1024:
        raise _expected("a name of 1 to 1024 characters", value)
    return value


def _label(value: Any) -> str:
    if type(value) is not str or len(value) > 128 or not value.isprintable():
        raise _expected("at most 128 printable characters", value)
    return value


@lru_cache(maxsize=1 << 16)
def _parse_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text) if text.isascii() and text.isprintable() else None
    except ValueError:
        return None


def _hop(value: Any) -> str:
    if type(value) is not str or len(value) > 64 or (value and _parse_address(value) is None):
        raise _expected("an IP address", value)
    return value


def _host_address(value: Any) -> str:
    address = _parse_address(_hop(value))
    if address is None or address.is_multicast or address.is_unspecified:
        raise _expected("the IP address of one host", value)
    return str(value)


def _optional(check: _Check) -> _Check:
    return lambda value: None if value is None else check(value)


def _sequence(item: _Check, shortest: int, longest: int) -> _Check:
    size = str(longest) if shortest == longest else f"at most {longest}"

    def check(value: Any) -> tuple[Any, ...]:
        if type(value) is not list or not shortest <= len(value) <= longest:
            raise _expected(f"a list of {size} items", value)
        return tuple(map(item, value))

    return check


def _per_flow(item: _Check) -> _Check:
    return _sequence(item, FLOWS_PER_PAIR, FLOWS_PER_PAIR)


def _by_name(item: _Check) -> _Check:
    def check(value: Any) -> dict[str, Any]:
        if type(value) is not dict or len(value) > MAX_PEERS:
            raise _expected(f"an object of at most {MAX_PEERS} items", value)
        return {_name(name): item(entry) for name, entry in value.items()}

    return check


def _record(cls: Any, **checks: _Check) -> _Check:
    fields = [(field.name, checks[field.name]) for field in dataclasses.fields(cls)]

    def check(value: Any) -> Any:
        if type(value) is not list or len(value) != len(fields):
            raise _expected(f"a list of {len(fields)} fields", value)
        checked = {}
        for (name, check_field), entry in zip(fields, value, strict=True):
            try:
                checked[name] = check_field(entry)
            except WireError as error:
                raise WireError(f"{name}: {error}") from None
        return cls(**checked)

    return check


_unsigned = _number(0, 2**64 - 1, int)
_nanoseconds = _number(-(2**63), 2**63 - 1, int)
_flag = _one_of(False, True)
_counts = _per_flow(_number(0, 2**31 - 1, int))
_delays = _per_flow(_optional(_nanoseconds))
_point = _sequence(_nanoseconds, 2, 2)
_points = _sequence(_point, 0, MAX_ENVELOPE_POINTS)


def _envelope(value: Any) -> Any:
    points = _points(value)
    if any(earlier[0] >= later[0] for earlier, later in pairwise(points)):
        raise WireError("the points are not in time order")
    return points


_endpoint = _record(
    ProberEndpoint,
    host=_name,
    incarnation=_unsigned,
    address=_host_address,
    ports=_per_flow(_number(1, 65535, int)),
)
_plan = _record(
    ProbePlan,
    collector=_unsigned,
    window=_unsigned,
    window_s=_number(0.001, MAX_WINDOW_S, float, int),
    peers=_sequence(_endpoint, 0, MAX_PEERS),
    drift_ppb=_by_name(_number(-1e10, 1e10, float, int)),
    trace=_flag,
    retrace=_sequence(_name, 0, MAX_PEERS),
    network=_label,
)
_outbound = _record(
    Outbound,
    peer=_name,
    incarnation=_unsigned,
    sent=_counts,
    hops=_per_flow(_optional(_sequence(_hop, 0, MAX_HOPS))),
)
_inbound = _record(
    Inbound,
    peer=_name,
    incarnation=_unsigned,
    received=_counts,
    corrupt=_counts,
    idle_trials=_counts,
    idle_lost=_counts,
    envelope=_envelope,
    line=_optional(_point),
    excess_ns=_optional(_sequence(_nanoseconds, 3, 3)),
    flow_min_ns=_delays,
    flow_p50_ns=_delays,
    flow_p90_ns=_delays,
)
_report = _record(
    Report,
    endpoint=_endpoint,
    collector=_unsigned,
    window=_optional(_unsigned),
    outbound=_sequence(_outbound, 0, MAX_PEERS),
    inbound=_sequence(_inbound, 0, MAX_PEERS),
    timestamps=_one_of("hardware", "software", "user"),
    clock_steps=_unsigned,
    stepped=_flag,
    overflowed=_flag,
    rejected=_by_name(_unsigned),
    cpu_s=_number(0, 1e12, float, int),
    network=_record(
        ProbedNetwork,
        name=_label,
        interface=_label,
        port=_label,
        used=_flag,
        traffic_class=_number(0, 255, int),
    ),
)
