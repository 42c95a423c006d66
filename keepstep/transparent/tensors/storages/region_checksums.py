"""`RegionChecksums`, which repeats the checksums of some of a layout's regions without planning them again."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import torch
from torch import Tensor

from keepstep.transparent.tensors.storages.layout import Region
from keepstep.worker.tensors.checksums import ChecksumPlan


class DeviceChecksums(NamedTuple):
    """The checksums of one device's regions, as a tensor on that device."""

    names: list[str]
    values: Tensor


class RegionChecksums:
    """Keeps the regions' memory alive, so it must not outlive their layout."""

    def __init__(self, regions: Iterable[Region]) -> None:
        by_device: dict[torch.device, dict[str, Tensor]] = {}
        for region in regions:
            by_device.setdefault(region.data.device, {})[region.name] = region.data
        self._plans = [
            (list(data), ChecksumPlan(list(data.values()), device)) for device, data in by_device.items()
        ]

    def start(self) -> list[DeviceChecksums]:
        """Enqueue the checksums. The host does not wait."""
        return [DeviceChecksums(names, plan.run()) for names, plan in self._plans]

    def read(self) -> dict[str, int]:
        """Return the checksums by the regions' names. This waits once for each GPU."""
        found: dict[str, int] = {}
        for names, values in self.start():
            found.update(zip(names, values.tolist(), strict=True))
        return found
