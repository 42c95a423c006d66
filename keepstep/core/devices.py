"""Which slot a GPU belongs to: slot n has the n-th of the devices that CUDA_VISIBLE_DEVICES names, as LOCAL_RANK does.

Pure. A machine may have more GPUs than the job uses: those are somebody else's.
"""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.core.events import OTHERS, UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class Card:
    """One GPU: its number in the driver's order, its PCI address ("0000:3b:00") and its UUID ("GPU-..."), where known."""

    index: int
    bus: str = ""
    uuid: str = ""


def visible_devices(setting: str | None) -> tuple[str, ...] | None:
    """What CUDA_VISIBLE_DEVICES names, up to the first that CUDA would not take; None: it is not set, all are visible."""
    if setting is None:
        return None
    found: list[str] = []
    for name in map(str.strip, setting.split(",")):
        if not (name.isdecimal() or name.startswith(("GPU-", "MIG-"))):
            break
        found.append(name)
    return tuple(found)


def slot_of(card: Card | None, slots: int, visible: tuple[str, ...] | None) -> tuple[int | None, str]:
    """The slot, and "" for a GPU of the job; else None, and OTHERS or (it cannot be told) UNKNOWN."""
    if card is None:
        return None, UNKNOWN
    if visible is None:
        return (card.index, "") if card.index < slots else (None, OTHERS)
    elsewhere = OTHERS
    for slot, name in enumerate(visible[:slots]):
        if name == str(card.index) or (card.uuid and card.uuid.startswith(name)):
            return slot, ""
        if not name.isdecimal() and (name.startswith("MIG-") or not card.uuid):
            elsewhere = UNKNOWN  # it may be a part of this one
    return None, elsewhere
