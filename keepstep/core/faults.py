"""Specifications of injected faults, shared by tests, benchmarks, `keepstep prove` and the simulator.

This module only defines and parses them.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass

POSITIONS = (
    "random",
    "forward",
    "backward",
    "before_commit",
    "gate",
    "after_gate",
    "update",
    "block_end",
    "between",
    "aside",
    "setup",
    "vote",
    "transfer_source",
    "transfer_target",
)
GPU_ERROR = "gpu-error"
NAN_FAULT = "nan"
KINDS = ("kill", "stop", "miss", GPU_ERROR, NAN_FAULT)
_NAMES = ("rank", "step", "at", "kind", "wait")
_WAITS = {"yes": True, "no": False}
_IN_A_PASS = {GPU_ERROR: "a GPU error", NAN_FAULT: "a NaN"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """A fault to inject into the worker of `rank` at position `at` of step `step` (0-based).

    `kind` is "kill" (SIGKILL), "stop" (SIGSTOP), "miss" (the worker does not see the commit barrier
    complete until a failure aborts its process groups), "gpu-error" (the script gets a sticky CUDA error) or "nan"
    (a module's output or its gradient becomes NaN). With `wait`, a kill on GPUs waits until the node's collectives
    have finished or stand still. Raises ValueError for an invalid field.
    """

    rank: int
    step: int
    at: str = "random"
    kind: str = "kill"
    wait: bool = True

    def __post_init__(self) -> None:
        if self.rank < 0:
            raise ValueError(f"rank must be 0 or more, not {self.rank}")
        if self.step < 0:
            raise ValueError(f"step must be 0 or more, not {self.step}")
        if self.at not in POSITIONS:
            raise ValueError(
                f"at={self.at!r} is not a position in a step; use one of: {', '.join(POSITIONS)}"
            )
        if self.kind not in KINDS:
            raise ValueError(f"kind={self.kind!r} is not a fault kind; use one of: {', '.join(KINDS)}")
        if self.kind == "miss" and self.at != "gate":
            raise ValueError(f"kind=miss requires at=gate, not at={self.at}")
        if self.kind in _IN_A_PASS and self.at not in ("forward", "backward"):
            raise ValueError(f"{_IN_A_PASS[self.kind]} requires at=forward or at=backward, not at={self.at}")
        if not self.wait and self.kind != "kill":
            raise ValueError(f"wait=no applies only to a kill, not to kind={self.kind}")

    def __str__(self) -> str:
        tail = "" if self.kind == "kill" else f",kind={self.kind}"
        return f"rank={self.rank},step={self.step},at={self.at}{tail}" + ("" if self.wait else ",wait=no")


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckFault:
    """A fault that fails the device self-test of one slot or one worker, from check number `since` on.

    Written as "slot=3,check=bad" or "worker=4,check=bad,since=2". Raises ValueError for an invalid field.
    """

    slot: int | None = None
    worker: int | None = None
    since: int = 1

    def __post_init__(self) -> None:
        if (self.slot is None) == (self.worker is None):
            raise ValueError("check=bad needs exactly one of slot= and worker=")
        if self.since < 1:
            raise ValueError(f"since must be 1 or more, not {self.since}")

    def __str__(self) -> str:
        who = f"worker={self.worker}" if self.slot is None else f"slot={self.slot}"
        return f"{who},check=bad" + (f",since={self.since}" if self.since > 1 else "")

    def applies_to(self, worker: int, slot: int, count: int) -> bool:
        """Return whether check number `count` of this worker on this slot should fail."""
        return count >= self.since and (worker == self.worker if self.slot is None else slot == self.slot)


def is_check_fault(text: str) -> bool:
    """Return whether a fault specification targets a spare's self-test."""
    return any(part.partition("=")[0].strip() == "check" for part in text.split(","))


def parse_check_fault(text: str) -> CheckFault:
    """Parse "slot=3,check=bad[,since=2]". Raises ValueError."""
    numbers: dict[str, int] = {}
    for part in text.split(","):
        name, _, value = (piece.strip() for piece in part.partition("="))
        if name == "check":
            if value != "bad":
                raise ValueError(f"fault {text!r}: check must be bad, not {value!r}")
        elif name not in ("slot", "worker", "since") or name in numbers or not value.isdecimal():
            raise ValueError(f"fault {text!r}: {part.strip()!r} is not one of slot=N, worker=N, since=N")
        else:
            numbers[name] = int(value)
    try:
        return CheckFault(
            slot=numbers.get("slot"), worker=numbers.get("worker"), since=numbers.get("since", 1)
        )
    except ValueError as error:
        raise ValueError(f"fault {text!r}: {error}") from None


def parse_fault(text: str, *, kind: str = "kill") -> Fault:
    """Parse "rank=2,step=7,at=backward[,kind=stop][,wait=no]", with `kind` as the default. Raises ValueError."""
    fields: dict[str, str] = {}
    for part in text.split(","):
        name, equals, value = (piece.strip() for piece in part.partition("="))
        if not equals or not value:
            raise ValueError(f"fault {text!r}: {part.strip()!r} is not NAME=VALUE, as in rank=2,step=7")
        if name not in _NAMES:
            raise ValueError(f"fault {text!r}: unknown name {name!r}; known: {', '.join(_NAMES)}")
        if name in fields:
            raise ValueError(f"fault {text!r}: {name} is given twice")
        fields[name] = value
    return _from_fields(text, fields, kind)


def fault_from_mapping(fields: Mapping[str, object], *, kind: str = "kill") -> Fault:
    """Parse one entry of a JSON fault list, such as {"rank": 2, "step": 7}. Raises ValueError."""
    unknown = sorted(set(fields) - set(_NAMES))
    if unknown:
        raise ValueError(f"fault {dict(fields)!r}: unknown name {unknown[0]!r}; known: {', '.join(_NAMES)}")
    return _from_fields(str(dict(fields)), {name: str(value) for name, value in fields.items()}, kind)


def _from_fields(text: str, fields: Mapping[str, str], kind: str) -> Fault:
    numbers = {}
    for name in ("rank", "step"):
        if name not in fields:
            raise ValueError(f"fault {text!r}: {name} is missing, as in rank=2,step=7")
        if not fields[name].isdecimal():
            raise ValueError(f"fault {text!r}: {name} must be a whole number, not {fields[name]!r}")
        numbers[name] = int(fields[name])
    kind = fields.get("kind", kind)
    wait = fields.get("wait", "yes")
    if wait not in _WAITS:
        raise ValueError(f"fault {text!r}: wait must be yes or no, not {wait!r}")
    try:
        return Fault(
            rank=numbers["rank"],
            step=numbers["step"],
            at=fields.get("at", "forward" if kind in _IN_A_PASS else "random"),
            kind=kind,
            wait=_WAITS[wait],
        )
    except ValueError as error:
        raise ValueError(f"fault {text!r}: {error}") from None


def read_faults(text: str) -> list[Fault]:
    """Parse KEEPSTEP_FAULTS: a JSON list of mappings or of texts such as "rank=2,step=7"."""
    return [
        parse_fault(entry) if isinstance(entry, str) else fault_from_mapping(entry)
        for entry in json.loads(text or "[]")
        if not (isinstance(entry, str) and is_check_fault(entry))
    ]


def read_check_faults(text: str) -> list[CheckFault]:
    """Parse the entries of KEEPSTEP_FAULTS that make a spare check fail."""
    entries = json.loads(text or "[]")
    return [parse_check_fault(e) for e in entries if isinstance(e, str) and is_check_fault(e)]


def marker_name(number: int) -> str:
    """Return the path, in the run directory, of the file that shows that fault `number` has been injected."""
    return f"faults/{number}.done"
