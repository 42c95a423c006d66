"""Map GPUs to slots. By default, slot n uses the n-th device in CUDA_VISIBLE_DEVICES.

A machine may have GPUs that do not belong to the job. For scripts that choose others, see
`keepstep.core.job.scheduling.gpus`.
"""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.core.events import OTHERS, UNKNOWN

# Nodes name their GPUs differently, so "@2" means the third that a node's launcher sees. Any other text is an entry
# that the script has put into CUDA_VISIBLE_DEVICES.
GpuReference = str
NO_GPU = ""
_POSITION_MARK = "@"

# The names in /dev of AMD, Habana, TPU and Trainium devices.
OTHER_VENDORS_DEVICES = ("kfd", "accel*", "neuron*")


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


def gpu_at(position: int) -> GpuReference:
    """Refer to a GPU by its position among those that the launcher sees."""
    return f"{_POSITION_MARK}{position}"


def gpus_in_order(count: int) -> tuple[GpuReference, ...]:
    """Refer to the first `count` GPUs that the launcher sees."""
    return tuple(map(gpu_at, range(count)))


def gpu_name(gpu: GpuReference, visible: tuple[str, ...] | None) -> str:
    """Return a GPU's entry for CUDA_VISIBLE_DEVICES on a node whose launcher sees `visible`, or NO_GPU."""
    position = gpu.removeprefix(_POSITION_MARK)
    if position == gpu or visible is None:
        return position
    return visible[int(position)] if position.isdecimal() and int(position) < len(visible) else NO_GPU


def slot_of(card: GpuIdentity | None, slots: int, visible: tuple[str, ...] | None) -> tuple[int | None, str]:
    """Return (slot, "") for a GPU of this job, otherwise (None, OTHERS) or, if undecidable, (None, UNKNOWN)."""
    if card is None:
        return None, UNKNOWN
    if visible is None:
        return (card.index, "") if card.index < slots else (None, OTHERS)
    elsewhere = OTHERS
    for slot, name in enumerate(visible[:slots]):
        if name == NO_GPU:
            continue
        if name == str(card.index) or (card.uuid and card.uuid.startswith(name)):
            return slot, ""
        if not name.isdecimal() and (name.startswith("MIG-") or not card.uuid):
            elsewhere = UNKNOWN  # the entry may be this GPU or a partition of it
    return None, elsewhere
