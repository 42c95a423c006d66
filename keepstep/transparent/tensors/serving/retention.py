"""Keep the optimizers' tensors available as they were right after the last update.

Most scripts do not write them between updates, so the live memory is served, under a cheap guard: version
counters and a sample. A tensor is saved right before the script first writes it, until the next update. Only
small models, and tensors whose writes recur or cannot be intercepted, are copied after every update.
"""

from __future__ import annotations

import mmap
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from keepstep.transparent.tensors.optim.scratch_buffers import ByteRanges
from keepstep.transparent.tensors.storages import memory, readings
from keepstep.transparent.tensors.storages.layout import Region, StorageLayout, StorageRole, has_storage
from keepstep.transparent.tensors.storages.readings import Reading
from keepstep.transparent.tensors.storages.region_checksums import DeviceChecksums, RegionChecksums
from keepstep.worker.process.columns import column
from keepstep.worker.process.heap import instances_of
from keepstep.worker.tensors.checksums import as_bytes, checksums
from keepstep.worker.tensors.tensors import in_memory_order

ALWAYS_COPIED_BYTES = 4 << 20  # copying this much at every step costs under a millisecond
_PROBE_BYTES = 512 << 10  # compared in full at each step, in rotation
_FULL_CHECK_STEPS = 2  # after an optimizer's first commit point
_MAX_FULL_CHECKS = 8
# Saving a tensor costs as much as this many copies into a standing buffer, which for a GPU is on the device.
_SAVE_COST_STEPS = {True: 2, False: 32}  # by `is_cpu`
_MAX_SAVES_IN_A_ROW = 3  # that are closer together than that


class _PartialCopy(NamedTuple):
    """The needed parts of a scratch region, by their offsets."""

    size_bytes: int
    parts: dict[int, Tensor]


class _PlannedChecksums(NamedTuple):
    """The checksums of a layout's regions on GPUs, other than those that are `partial`."""

    layout: StorageLayout
    partial: set[str]
    checksums: RegionChecksums


def _whole(copy: Tensor | _PartialCopy) -> Tensor:
    """Return all bytes of a region. For a partial copy they are on the host, with zeros between the parts."""
    if isinstance(copy, Tensor):
        return copy
    # The pages of a private mapping take no memory until they are written.
    data = torch.frombuffer(mmap.mmap(-1, copy.size_bytes, flags=mmap.MAP_PRIVATE), dtype=torch.uint8)
    for start, part in copy.parts.items():
        data[start : start + part.numel()].copy_(part)
    return data


class Retention:
    """The regions after the last update. The caller serializes all calls.

    Attributes:
        volatile: Names of the regions that are copied after every update, because the script writes them.
        uncopied: Names of those of them for which there was no memory after the last update.
        scratch: The regions that are scratch buffers at this commit point, by name. Only these ranges are copied.
        layout: None during an update, and after `spill`.
        takes_checksums: Whether `retain` checksums the regions on the GPU, for `matches_update`.
        names: Of all regions after the last update.
    """

    def __init__(self) -> None:
        self.volatile: set[str] = set()
        self.scratch: dict[str, ByteRanges] = {}
        self.layout: StorageLayout | None = None
        self.names: list[str] = []
        self._versions: list[int] = []
        self._samples = readings.sample(())
        self.uncopied: list[str] = []
        self._copies: dict[str, Tensor | _PartialCopy] = {}  # made after the update, or by `spill`
        self._buffers: dict[str, Tensor] = {}  # the memory of the former, which is reused
        # Before an intercepted write; an unseen one may have come first.
        self._saved: dict[Region, Tensor] = {}
        # By name: the update of the last one, and how many in a row.
        self._saves: dict[str, tuple[int, int]] = {}
        self._updates = 0
        self.takes_checksums = True
        # The checksums stay on the GPUs until a recovery needs them.
        self._checksums: list[DeviceChecksums] | None = None
        self._planned_checksums: _PlannedChecksums | None = None
        self._plan: tuple[StorageLayout, int, set[str], list[Region]] | None = None
        self._sums: dict[Region, int] = {}
        self._full_checks_due, self._full_checks_left = 0, _MAX_FULL_CHECKS
        self._probe: tuple[Region, Tensor, Tensor] | None = None
        self._cursor = (0, 0)  # region and offset of the next probe

    def check_closely(self) -> None:
        """Compare the parameters in full during the next steps."""
        self._full_checks_due = _FULL_CHECK_STEPS

    def release(self, *, keep_layout: bool) -> None:
        """Drop what only the previous update needed."""
        self.layout, self._copies, self._saved, self._sums, self._probe = None, {}, {}, {}, None
        if not keep_layout:
            self._plan = None
            self._planned_checksums = None

    def retain(self, layout: StorageLayout) -> None:
        """Call right after an update."""
        self.layout, self.names, self._versions = layout, layout.names, layout.versions()
        copied = self._regions_to_copy(layout)
        self._copies, self._saved = dict(self._buffers), {}
        self._updates += 1
        memory.copy_all(list(self._buffers.values()), column(copied, "data"))
        if self.scratch:
            self._copy_scratch_regions(layout)
        self._samples = layout.sample()
        if self.takes_checksums:
            self._checksums = self._start_checksums(layout)
        else:
            self._checksums = self._planned_checksums = None
        self._sums, self._probe = {}, None
        if len(self._copies) == len(layout.regions):
            return
        if self._full_checks_due and self._full_checks_left:
            self._full_checks_due -= 1
            self._full_checks_left -= 1
            watched = [one for one in self._live(layout) if one.role is not StorageRole.STATE]
            self._sums = dict(zip(watched, memory.sums_of([one.data for one in watched]), strict=True))
        self._start_probe(layout)

    def _start_checksums(self, layout: StorageLayout) -> list[DeviceChecksums] | None:
        """Queue the checksums of the regions on GPUs, or return None if there is no room for that."""
        # A partial copy has another checksum, and no collective can write to it.
        partial = self.scratch.keys() & self._copies.keys()
        planned = self._planned_checksums
        if planned is None or planned.layout is not layout or planned.partial != partial:
            regions = [region for region in layout.regions if region.data.is_cuda and region.data.nbytes]
            whole = RegionChecksums(region for region in regions if region.name not in partial)
            planned = self._planned_checksums = _PlannedChecksums(layout, partial, whole)
        try:
            return planned.checksums.start()
        except torch.OutOfMemoryError:
            return None

    def _copy_scratch_regions(self, layout: StorageLayout) -> None:
        for region in layout.regions:
            if (ranges := self.scratch.get(region.name)) is None:
                continue
            parts = {}
            for start, stop in ranges:
                if (part := memory.copy_of(region.data[start:stop])) is None:
                    self.uncopied.append(region.name)
                    break
                parts[start] = part
            else:
                self._copies[region.name] = _PartialCopy(region.data.numel(), parts)

    def _whole_copies(self) -> dict[str, Tensor]:
        return {name: _whole(copy) for name, copy in self._copies.items()}

    def _regions_to_copy(self, layout: StorageLayout) -> list[Region]:
        inputs = (layout, len(self.volatile), set(self.scratch))
        if self._plan is not None and self._plan[:-1] == inputs and not self.uncopied:
            return self._plan[-1]
        room, chosen = ALWAYS_COPIED_BYTES, set()
        for role in (StorageRole.GROUP, StorageRole.ATTRIBUTE, StorageRole.PARAMETER, StorageRole.STATE):
            size = sum(region.data.numel() for region in layout.regions if region.role is role)
            if size <= room:
                room -= size
                chosen.add(role)
        wanted = [one for one in layout.regions if one.role in chosen or one.name in self.volatile]
        wanted = [region for region in wanted if region.name not in self.scratch]
        old, self._buffers = self._buffers, {}
        for region in wanted:
            buffer = old.pop(region.name, None)
            if buffer is None or buffer.shape != region.data.shape:
                buffer = memory.copy_of(region.data)
            if buffer is not None:
                self._buffers[region.name] = buffer
        copied = [one for one in wanted if one.name in self._buffers]
        self.uncopied = [
            one.name for one in wanted if one.name in self.volatile and one.name not in self._buffers
        ]
        self._plan = (*inputs, copied)
        return copied

    def _live(self, layout: StorageLayout) -> list[Region]:
        return [region for region in layout.regions if region.name not in self._copies]

    def _start_probe(self, layout: StorageLayout) -> None:
        """Copy the next piece of a live parameter, to find sparse writes through `.data` such as clamping."""
        index, offset = self._cursor
        regions = layout.outside_state
        for _ in range(len(regions) + 1) if regions else ():
            region = regions[index % len(regions)]
            if region.name not in self._copies and offset < region.data.numel():
                piece = region.data[offset : offset + _PROBE_BYTES]
                self._probe, self._cursor = (region, piece, piece.clone()), (index, offset + _PROBE_BYTES)
                return
            index, offset = index + 1, 0

    # ---- at the next commit point ---------------------------------------------------------------

    def start_review(self, layout: StorageLayout, samples: Reading) -> list[Reading]:
        """Start the readings for `review`. `samples` are those of the current `layout`."""
        old = self.layout
        if old is None or (old is not layout and old.resized()):  # the survey has checked the current one
            return []
        probed: list[Tensor] = []
        if self._probe is not None:
            _, piece, copy = self._probe
            probed = [(piece != copy).any()] if piece.is_cuda else [piece, copy]
        now = samples if old is layout else old.sample()
        return [self._samples, now, readings.read(probed)]

    def review(self, started: list[Reading]) -> None:
        """Learn which regions the script has written since the update."""
        layout = self.layout
        if layout is None or not started:
            return
        before, now, probe = started
        probed = probe.values
        written = layout.written_since(self._versions)
        if before.joined != now.joined:
            rows = zip(layout.regions, before.values, now.values, strict=True)
            written.update(one for one, old, new in rows if old != new)
        saved = self._valid_saves()  # they will be saved in time again
        self.volatile.update(one.name for one in written.union(self._saved) if one not in saved)
        sums = memory.sums_of([region.data for region in self._sums])
        sparse = {one for (one, old), new in zip(self._sums.items(), sums, strict=True) if old != new}
        if self._probe is not None:
            differs = (
                bytes(probed[0]) != b"\0" if len(probed) == 1 else not bytes(probed[0]).startswith(probed[1])
            )
            sparse.update([self._probe[0]] * differs)
        self._sums, self._probe = {}, None
        if any(region.name not in self._copies for region in sparse - written - saved.keys()):
            self.distrust()

    def distrust(self) -> None:
        """Copy all parameters from now on. A write that the guard misses may hit any of them next time."""
        if self.layout is not None:
            self.volatile.update(region.name for region in self.layout.outside_state)

    # ---- during the segment ---------------------------------------------------------------------

    def intact(self, regions: Collection[Region]) -> set[Region]:
        """Return those of `regions` that the guard finds unchanged."""
        layout = self.layout
        if layout is None or not regions:
            return set()
        whole = [one for one in regions if one.storage.nbytes() == one.data.numel()]
        expected = dict(zip(layout.regions, self._samples.values, strict=True))
        now = readings.sample([region.data for region in whole]).values
        same = {region for region, value in zip(whole, now, strict=True) if value == expected[region]}
        return same - layout.written_since(self._versions) - self._saved.keys()

    def matches_update(self, pieces: Mapping[str, Tensor]) -> bool | None:
        """Return whether `pieces` has the GPU's regions as the last update left them, or None without sums."""
        if self._checksums is None:
            return None
        for names, expected in self._checksums:
            if not pieces.keys() >= set(names):
                return False
            found = checksums({name: pieces[name] for name in names})
            if [found[name] for name in names] != expected.tolist():
                return False
        return True

    def unsaved(self, key: int) -> Region | None:
        """Return the region of a key from `interception`, unless it has a copy. This needs no lock."""
        region = None if (layout := self.layout) is None else layout.by_key.get(key)
        if region is None or region.name in self._copies or region.storage.nbytes() != region.data.numel():
            return None
        return region

    def save(self, key: int) -> None:
        """Copy a region to the host, because the script is about to write it."""
        if (region := self.unsaved(key)) is None:
            return
        if region.data.is_cuda and torch.cuda.is_current_stream_capturing():
            return  # the write is only recorded, and a copy would break the recording
        if (copy := memory.copy_to_host(region.data)) is not None:
            self._saved[region] = copy
        update, count = self._saves.get(region.name, (0, 0))
        count = count + 1 if self._updates - update <= _SAVE_COST_STEPS[region.data.is_cpu] else 1
        self._saves[region.name] = (self._updates, count)
        if count >= _MAX_SAVES_IN_A_ROW:
            self.volatile.add(region.name)

    def _valid_saves(self) -> dict[Region, Tensor]:
        """Return the saved copies that have the samples from right after the update."""
        if self.layout is None or not self._saved:
            return {}
        expected = dict(zip(self.layout.regions, self._samples.values, strict=True))
        found = zip(self._saved.items(), readings.sample(list(self._saved.values())).values, strict=True)
        return {region: copy for (region, copy), value in found if value == expected[region]}

    def spill(self) -> None:
        """Keep only copies on the host, and no reference to the script's tensors."""
        if self.layout is None:
            return
        found = self._whole_copies() | {one.name: copy for one, copy in self._valid_saves().items()}
        copies = {name: one if one.is_cpu else memory.copy_to_host(one) for name, one in found.items()}
        copies |= {one.name: memory.copy_to_host(one.data) for one in self.intact(self._live(self.layout))}
        self.release(keep_layout=False)
        self._copies, self._buffers = {name: one for name, one in copies.items() if one is not None}, {}

    def pieces(self) -> tuple[dict[str, Tensor], list[Region]]:
        """Return the bytes of the regions that are still available, and the regions that are served live."""
        layout = self.layout
        if layout is None:
            return self._whole_copies(), []
        live = self._live(layout)
        intact = self.intact(live)
        found = self._whole_copies() | {region.name: copy for region, copy in self._valid_saves().items()}
        found |= {region.name: region.data for region in intact}
        if written := [region for region in live if region.name not in found]:
            found |= self._search(layout, written)
        return found, list(intact)

    def overwritten(self, available: Collection[str]) -> dict[str, Tensor]:
        """Return the present bytes of the regions that are not among the `available` pieces."""
        return {
            region.name: region.data
            for region in (() if self.layout is None else self.layout.regions)
            if region.name not in available and region.storage.nbytes() == region.data.numel()
        }

    def expected_samples(self) -> dict[str, Any]:
        """Return the samples of the regions without a trusted copy, against which a replacement checks its own."""
        if self.layout is None:
            return {}
        pairs = zip(self.layout.regions, self._samples.values, strict=True)
        return {region.name: value for region, value in pairs if region.name not in self._copies}

    def _search(self, layout: StorageLayout, regions: list[Region]) -> dict[str, Tensor]:
        """Look for the script's own backups, as when it has swapped in averaged weights for an evaluation."""
        sizes = {region.data.numel() for region in regions}
        candidates = []
        for tensor in instances_of(Tensor, nn.Parameter):
            if has_storage(tensor) and tensor.nbytes in sizes:
                dense, storage = in_memory_order(tensor.detach()), tensor.untyped_storage()
                complete = dense.storage_offset() * dense.element_size() + dense.nbytes <= storage.nbytes()
                if dense.is_contiguous() and complete and id(storage) not in layout.by_storage:
                    candidates.append(as_bytes(dense))
        by_sample: dict[tuple[int, Any], list[Tensor]] = {}
        for data, value in zip(candidates, readings.sample(candidates).values, strict=True):
            by_sample.setdefault((data.numel(), value), []).append(data)
        expected, found = self.expected_samples(), {}
        with torch.no_grad():
            for region in regions:
                matches = by_sample.get((region.data.numel(), expected[region.name]), [])
                if len(matches) == 1 or len(set(memory.sums_of(matches))) == 1:
                    found[region.name] = matches[0]
        return found
