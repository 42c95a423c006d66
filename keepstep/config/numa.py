"""--numa-binding: the CPUs close to each slot's GPU, read from sysfs."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from keepstep.core.devices import GpuIdentity, slot_of, visible_devices

Cpus = frozenset[int]


def bindings(mode: str | None, slots: int, log_line: Callable[[str, str], None]) -> Mapping[int, Cpus]:
    """Return the CPUs of each slot. Slots that cannot be bound are omitted, with a warning."""
    if mode is None:
        return {}
    from keepstep.monitor.gpus import cards

    visible = visible_devices(os.environ.get("CUDA_VISIBLE_DEVICES"))
    try:
        found = cpus_by_slot(mode, cards(), visible, frozenset(os.sched_getaffinity(0)), Path("/sys"))
    except (OSError, ValueError) as error:
        log_line(f"--numa-binding has no effect: cannot read the CPU topology: {error}", "warning")
        return {}
    if unbound := ", ".join(str(slot) for slot in range(slots) if slot not in found):
        log_line(
            f"--numa-binding has no effect on slots {unbound}: no GPU, or no usable CPU near it", "warning"
        )
    return found


def cpus_by_slot(
    mode: str, cards: Sequence[GpuIdentity], visible: tuple[str, ...] | None, allowed: Cpus, sysfs: Path
) -> dict[int, Cpus]:
    """Return the allowed CPUs for each visible GPU. Raises OSError or ValueError if sysfs is unreadable."""
    slots_by_node: dict[int, list[int]] = {}
    for card in cards:
        slot, _ = slot_of(card, len(cards), visible)
        if slot is not None:
            node = int((sysfs / f"bus/pci/devices/{card.bus}.0/numa_node").read_text())
            slots_by_node.setdefault(max(node, 0), []).append(slot)  # -1 on machines with one node
    found: dict[int, Cpus] = {}
    for node, slots in slots_by_node.items():
        near = _read_cpus(sysfs / f"devices/system/node/node{node}/cpulist") & allowed
        if near:
            shares = _shares(mode, near, len(slots), sysfs / "devices/system/cpu")
            found.update((slot, cpus & allowed) for slot, cpus in zip(sorted(slots), shares, strict=True))
    return {slot: cpus for slot, cpus in found.items() if cpus}


def _shares(mode: str, near: Cpus, count: int, folder: Path) -> list[Cpus]:
    """Divide one NUMA node's CPUs among its `count` GPUs."""
    if mode == "node":
        return [near] * count
    if mode == "socket":
        return [_read_cpus(folder / f"cpu{min(near)}/topology/core_siblings_list")] * count
    if mode == "core-complex":
        caches = {_last_level_cache(folder / f"cpu{cpu}") & near for cpu in near}
        largest_first = sorted(caches, key=lambda cpus: (-len(cpus), min(cpus)))
        return [largest_first[index % len(caches)] for index in range(count)]
    cores = sorted({_read_cpus(folder / f"cpu{cpu}/topology/thread_siblings_list") for cpu in near}, key=min)
    each, extra = divmod(len(cores), count)
    starts = [index * each + min(index, extra) for index in range(count + 1)]
    return [frozenset().union(*cores[starts[index] : starts[index + 1]]) for index in range(count)]


def _last_level_cache(cpu: Path) -> Cpus:
    last = max(cpu.glob("cache/index*"), key=lambda cache: int((cache / "level").read_text()))
    return _read_cpus(last / "shared_cpu_list")


def _read_cpus(path: Path) -> Cpus:
    """Parse a list such as 0-3,8."""
    ranges = [part.split("-") for part in path.read_text().strip().split(",") if part]
    return frozenset(cpu for ends in ranges for cpu in range(int(ends[0]), int(ends[-1]) + 1))
