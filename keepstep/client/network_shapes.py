"""Check that a fleet monitor document has the keys and types that the views read. Other keys are ignored."""

from __future__ import annotations

from typing import Any, get_args

from keepstep.core.network.findings import Symptom

MAX_MAGNITUDE = 2**64

# A shape is a dict of shapes, a list of one shape, a set of allowed strings, or a tuple of types.
_TEXT, _COUNT, _NUMBER = (str,), (int,), (int, float)
_TEXT_OR_NULL, _NUMBER_OR_NULL = (str, type(None)), (int, float, type(None))
_ADDED_SINCE_0_2 = {"network", "networks", "used", "switch_port"}  # saved documents may lack them
_KINDS = {"host", "switch", "group"}
_LINK = {"source": _TEXT, "target": _TEXT, "port": _TEXT}
_COMPONENT = {"kind": {*_KINDS, "link"}, "name": _TEXT}
_FINDING = {
    "component": _COMPONENT,
    "symptom": set(get_args(Symptom)),
    **dict.fromkeys(("value", "score"), _NUMBER),
    **dict.fromkeys(("flows", "bad_flows", "probes", "lost", "windows"), _COUNT),
    "hosts": [_TEXT],
    "alternatives": [_COMPONENT],
    **dict.fromkeys(("network", "switch_port"), _TEXT),
    "used": (bool,),
}
_CLOCK = {
    "host": _TEXT,
    **dict.fromkeys(("offset_ns", "drift_ppb", "bound_ns"), _NUMBER_OR_NULL),
    "timestamps": _TEXT_OR_NULL,
    "clock_steps": _COUNT,
}
_PAIR = {
    **dict.fromkeys(("source", "target", "network"), _TEXT),
    **dict.fromkeys(("sent", "lost", "corrupt"), _COUNT),
    **dict.fromkeys(("loss", "corruption", "p50_ns", "p99_ns", "queueing_ns", "bound_ns"), _NUMBER_OR_NULL),
}
_COMMON = {
    "state": {"starting", "live", "stale", "ended"},
    "measured_at": _NUMBER_OR_NULL,
    "window": _COUNT,
    "window_s": _NUMBER,
}
_SHAPES: dict[str, dict[str, Any]] = {
    "clocks": {"reference": _TEXT_OR_NULL, "hosts": [_CLOCK]},
    "matrix": {"hosts": [_TEXT], "pairs": [_PAIR]},
    "diagnosis": {
        "findings": [_FINDING],
        "unconfirmed": [_FINDING],
        "devices": [{"name": _TEXT, "kind": _KINDS}],
        "links": [_LINK],
        "networks": [{"name": _TEXT, "used": (bool,)}],
        "warnings": [_TEXT],
        "hosts": [{"host": _TEXT, "status": _TEXT, "detail": _TEXT, "rejected": (dict,)}],
    },
}


def first_problem(name: str, document: Any) -> str | None:
    """Return the place of the first missing or invalid value, such as "pairs[3].sent", or None."""
    place = _mismatch(document, _COMMON | _SHAPES[name])
    if place is None and not 0 <= (document["measured_at"] or 0) < 1e11:
        place = "measured_at"
    return None if place is None else place.removeprefix(".") or "the top level"


def _mismatch(value: Any, shape: Any) -> str | None:
    if isinstance(shape, tuple):
        in_range = not isinstance(value, int | float) or abs(value) < MAX_MAGNITUDE
        return None if type(value) in shape and in_range else ""
    if isinstance(shape, set):
        return None if isinstance(value, str) and value in shape else ""
    if not isinstance(value, type(shape)):
        return ""
    if isinstance(shape, list):
        for index, item in enumerate(value):
            if (place := _mismatch(item, shape[0])) is not None:
                return f"[{index}]{place}"
        return None
    if shape is _COMPONENT and value.get("kind") == "link":
        shape = _LINK
    for key, inner in shape.items():
        if key in _ADDED_SINCE_0_2 and key not in value:
            continue
        if (place := _mismatch(value[key], inner) if key in value else "") is not None:
            return f".{key}{place}"
    return None
