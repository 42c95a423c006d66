"""Map GPUs to slots. As with LOCAL_RANK, slot n uses the n-th device in CUDA_VISIBLE_DEVICES.

A machine may have GPUs that do not belong to the job.
"""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.core.events import OTHERS, UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuIdentity:
    """A GPU's driver index and, if known, its PCI address ("0000:3b:00") and UUID ("GPU-...")."""

    index: int
    bus: str = ""
    uuid: str = ""


def visible_devices(setting: str | None) -> tuple[str, ...] | None:
    """Parse CUDA_VISIBLE_DEVICES up to the first invalid entry, as CUDA does. Return None if it is unset."""
    if setting is None:
        return None
    found: list[str] = []
    for name in map(str.strip, setting.split(",")):
        if not (name.isdecimal() or name.startswith(("GPU-", "MIG-"))):
            break
        found.append(name)
    return tuple(found)


def slot_of(card: GpuIdentity | None, slots: int, visible: tuple[str, ...] | None) -> tuple[int | None, str]:
    """Return (slot, "") for a GPU of this job, otherwise (None, OTHERS) or, if undecidable, (None, UNKNOWN)."""
    if card is None:
        return None, UNKNOWN
    if visible is None:
        return (card.index, "") if card.index < slots else (None, OTHERS)
    elsewhere = OTHERS
    for slot, name in enumerate(visible[:slots]):
        if name == str(card.index) or (card.uuid and card.uuid.startswith(name)):
            return slot, ""
        if not name.isdecimal() and (name.startswith("MIG-") or not card.uuid):
            elsewhere = UNKNOWN  # the entry may be this GPU or a partition of it
    return None, elsewhere
