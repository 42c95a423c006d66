"""Tell a health signal that warns of a fault from one that announces planned work.

Both make the policy migrate ranks, but only a fault is a failure that Keepstep resolved. Schedulers and site
checks use one channel for both, so their text decides, and text that is unclear is not a fault.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping
from typing import Any

from keepstep.core.network import signals as network
from keepstep.core.policy.rules import SCHEDULERS
from keepstep.core.policy.xids import APPLICATION

MEASURING_SOURCES = ("kernel", "nvml", "prometheus", "infiniband", "host")
STRAGGLER = "straggler"

# The documentation lists these words. A final * matches any ending.
PLANNED_WORDS = (
    "maint* planned scheduled routine preventive preventative upgrad* updat* patch* rollout reimag* "
    "reinstall* decommission* downtime cordon* unschedulable drill"
)
FAULT_WORDS = (
    "nhc unhealthy fail fails failed failing failure* fault* error* bad broken dead degraded missing lost fallen "
    "stopped hung unreachable unresponsive not-responding not-ready link-down port-down overheat* throttl* flap* "
    "corrupt* uncorrect* remap* xid sxid ecc dbe mce"
)
COMPONENT_WORDS = (
    "health healthcheck gpu dcgm hbm memory dimm cpu nvlink nvswitch pcie nic ib infiniband link disk nvme fan "
    "psu temp temperature thermal"
)
_WORD = re.compile(r"(?i:sxid|nvlink|nvswitch|nvme|pcie|infiniband)|[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_SLURM_STATE = re.compile(r"^[^\s:]*")


class Meaning(enum.Enum):
    """What a signal says about the machine. Only `FAULT` makes a migration count as a failure."""

    FAULT = enum.auto()
    PLANNED = enum.auto()
    SLOW = enum.auto()
    UNCLEAR = enum.auto()


def meaning_of(signal: Mapping[str, Any]) -> Meaning:
    """Return the meaning of a signal, given in the form that the ledger stores."""
    source, kind, detail = (str(signal.get(name) or "") for name in ("source", "kind", "detail"))
    if source == STRAGGLER:
        return Meaning.SLOW
    if source == network.SOURCE and kind in network.KINDS:  # the job's own traffic can cause the other kinds
        return Meaning.FAULT if kind in (network.UPLINK_LOSS, network.FABRIC_LOSS) else Meaning.UNCLEAR
    measured = source in MEASURING_SOURCES
    if _has(kind if measured else f"{kind} {detail}", _PLANNED):
        return Meaning.PLANNED
    if signal.get("severity") == "info" or (kind == "xid" and signal.get("code") in APPLICATION):
        return Meaning.UNCLEAR  # only a site's own rule acts on these, and it can match a healthy machine
    if source == "slurm":
        detail = _SLURM_STATE.sub("", detail)  # an administrator can set any state, even FAIL
    if measured or _has(f"{kind} {detail}", _FAULT) or (source not in SCHEDULERS and _has(kind, _COMPONENT)):
        return Meaning.FAULT
    return Meaning.UNCLEAR


def names_fault(text: str) -> bool:
    """Return whether `text` has a word for a fault, even beside one for planned work."""
    return _has(text, _FAULT)


def _any_of(words: str) -> re.Pattern[str]:
    either = "|".join(word.replace("*", r"\w*").replace("-", " ?") for word in words.split())
    return re.compile(rf"(?<!\bno )(?<!\bwithout )\b(?:{either})\b")


_PLANNED, _FAULT, _COMPONENT = map(_any_of, (PLANNED_WORDS, FAULT_WORDS, COMPONENT_WORDS))


def _has(text: str, wanted: re.Pattern[str]) -> bool:
    """Return whether `text` has a wanted word that is not negated. "NotReady" and "not-ready" are alike."""
    return wanted.search(" ".join(_WORD.findall(text)).lower()) is not None
