"""Parse the faults of `keepstep prove`, and check afterwards that each was injected.

A fault counts as injected only if both its marker file and the resulting incident exist.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from keepstep.core.faults import GPU_ERROR, NAN_FAULT, Fault, marker_name, parse_fault
from keepstep.core.state.incident import NAN
from keepstep.errors import UsageError
from keepstep.tools.prove.compare import Death

# These points are reached once more after the last step, when the ranks wait for each other.
_AT_THE_END = ("gate", "after_gate", "between", "vote", "transfer_source", "transfer_target")


def read_faults(
    kills: Sequence[str],
    stops: Sequence[str],
    ranks: int,
    *,
    gpu_errors: Sequence[str] = (),
    nans: Sequence[str] = (),
    after_loss: bool = False,
) -> list[Fault]:
    """Parse the --kill, --stop, --gpu-error and --nan options. Raises UsageError, which names the bad option.

    With `after_loss`, a fault without `at=` is placed where its step has computed a loss.
    """
    faults = [
        _read(f"--{kind}", kind, text, ranks, after_loss=after_loss)
        for kind, texts in (("kill", kills), ("stop", stops), (GPU_ERROR, gpu_errors), (NAN_FAULT, nans))
        for text in texts
    ]
    if not faults:
        raise UsageError("no fault given: specify a rank and a step, as in --kill rank=1,step=7")
    return faults


def _read(option: str, kind: str, text: str, ranks: int, *, after_loss: bool) -> Fault:
    try:
        fault = parse_fault(text, kind=kind)
    except ValueError as error:
        raise UsageError(f"{option}: {error}") from None
    if fault.kind != kind:
        raise UsageError(f"{option}: fault {text!r}: kind={fault.kind} is not valid for this option")
    if fault.rank >= ranks:
        raise UsageError(f"{option}: fault {text!r}: with {ranks} ranks the last one is rank {ranks - 1}")
    if fault.at == "setup" and fault.step != 0:
        raise UsageError(f"{option}: fault {text!r}: at=setup is before the first step and requires step=0")
    if after_loss and not re.search(r"\bat\s*=", text):
        # Earlier, a loss may not have left its GPU. At "gate", a mirror has the gradients, so no step is repeated.
        # The other two kinds can only be injected into a pass.
        return replace(fault, at="backward" if kind in (GPU_ERROR, NAN_FAULT) else "before_commit")
    return fault


def beyond_the_end(fault: Fault, steps: int) -> bool:
    """Return whether a run of `steps` steps ends before it reaches the fault."""
    return fault.step > steps or (fault.step == steps and fault.at not in _AT_THE_END)


@dataclass(frozen=True, slots=True, kw_only=True)
class Injection:
    """The outcome of one fault. `worker` and `incident` are None if it was not injected."""

    fault: Fault
    worker: int | None = None
    incident: int | None = None

    @property
    def injected(self) -> bool:
        return self.incident is not None

    def why_not_injected(self, steps: int) -> str | None:
        """Explain why the fault was not injected. None if it was."""
        if self.injected:
            return None
        if beyond_the_end(self.fault, steps):
            return (
                f"{self.fault} was not injected: the script has {steps} steps, the last is step {steps - 1}"
            )
        if self.worker is not None and self.fault.kind == NAN_FAULT:
            return (
                f"{self.fault} led to no retry: the step was not protected, or the NaN did not reach "
                "optimizer.step(), as with a loss scaler"
            )
        if self.worker is not None:
            return f"{self.fault} was not injected: worker {self.worker} had already finished"
        return (
            f"{self.fault} was not injected: rank {self.fault.rank} never reached at={self.fault.at} "
            "in that step"
        )

    def as_json(self) -> dict[str, Any]:
        fault = self.fault
        return {
            "rank": fault.rank,
            "step": fault.step,
            "at": fault.at,
            "kind": fault.kind,
            "struck": self.injected,
            "worker": self.worker,
            "incident": self.incident,
        }


def find_injections(
    faults: Sequence[Fault], run_dir: Path, incidents: Sequence[Mapping[str, Any]]
) -> list[Injection]:
    """Match each fault to the worker in its marker file, and to the incident with that victim or NaN step."""
    incident_of = {
        int(victim["worker"]): int(incident["number"])
        for incident in incidents
        for victim in incident.get("victims", ())
    }
    retry_of = {
        int(retry["step"]): int(incident["number"])
        for incident in incidents
        if (retry := (incident.get("evidence") or {}).get(NAN))
    }
    found = []
    for number, fault in enumerate(faults):
        worker = _marked_worker(run_dir / marker_name(number))
        incident = None if worker is None else incident_of.get(worker)
        if worker is not None and fault.kind == NAN_FAULT:
            incident = retry_of.get(fault.step)
        found.append(Injection(fault=fault, worker=worker, incident=incident))
    return found


def deaths(incidents: Sequence[Mapping[str, Any]]) -> list[Death]:
    """Return the rank and step of every lost worker."""
    return [
        Death(int(victim["rank"]), int(victim["step"] or 0))
        for incident in incidents
        for victim in incident.get("victims", ())
        if victim.get("rank") is not None
    ]


def _marked_worker(mark: Path) -> int | None:
    """Return the worker named in a marker file ("TIME worker N")."""
    try:
        return int(mark.read_text(encoding="ascii").split()[-1])
    except FileNotFoundError:
        return None
    except (ValueError, IndexError):  # killed between making the file and writing the line
        return -1
