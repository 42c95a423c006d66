"""This package's share of a snapshot: the pages, the digests that identify replicas, and the problems."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from keepstep.transparent.problems import Problem
from keepstep.transparent.tensors import findings
from keepstep.transparent.tensors.division import Division, slot_of_region
from keepstep.transparent.tensors.optim.optimizers import CommitPoints, updated_by
from keepstep.transparent.tensors.optim.scratch_buffers import ByteRanges
from keepstep.transparent.tensors.optim.traits import note_parameters, parameters_of
from keepstep.transparent.tensors.peers import Peers
from keepstep.transparent.tensors.restoring.rebuild import MIRRORED
from keepstep.transparent.tensors.serving.served_state import ServedState
from keepstep.transparent.tensors.storages import pages, readings
from keepstep.transparent.tensors.storages.layout import OptimizerValues, StorageLayout
from keepstep.transparent.tensors.storages.slots import StorageEntry, StorageFlag
from keepstep.worker.tensors.shard import shard_identity

_MIN_LOGGED_BYTES = 1 << 20  # a smaller gradient costs less in the snapshot than its checksum would


@dataclass(slots=True)
class OptimizerCapture:
    """The optimizers at one commit point. `digests` is empty until the capture is complete.

    `division` is None unless the rank is mirrored. `shared` has the fingerprints that its mirror leaves to a peer.
    """

    ordinal: int
    values: OptimizerValues
    layout: StorageLayout
    division: Division | None
    digests: dict[str, int] = field(default_factory=dict)
    shared: list[str] = field(default_factory=list)


class Capturer:
    """Runs the captures of one worker.

    Attributes:
        active: Whether the heap is being captured.
        current: The last result of `begin`, until the update.
        layout: The storages at the last survey.
        states: The names of the optimizers' `state` objects at the last survey, by id.
        stepping: The ids of the parameters that this commit point's update changes.
        is_first_update: Whether this commit point is its optimizer's first.
        mirrored: Whether snapshots must hold what a mirror lacks.
    """

    def __init__(self, served_state: ServedState, commit_points: CommitPoints, peers: Peers) -> None:
        self.active = self.mirrored = self.is_first_update = False
        self.current: OptimizerCapture | None = None
        self.states: dict[int, Any] = {}
        self.stepping: set[int] = set()
        self._served = served_state
        self._commit_points = commit_points
        self._peers = peers
        self.layout: StorageLayout | None = None
        self._addresses: list[int] = []
        self._updates_in_place = True
        self._facts = b""
        self._announced: tuple[dict[str, int], list[tuple[StorageEntry, str]]] = ({}, [])
        self._differences: tuple[Problem, ...] = ()  # found by the last comparison with a replica
        self._unshared: tuple[Problem, ...] = ()  # likewise; these are compared at every step
        self._is_unshared_state = False
        self._uncarried = ""  # the type of a value that the last update changed, and that cannot be sent
        # At the last survey, unless a restore followed.
        self._opaque: dict[int, tuple[str, int]] | None = None

    def survey(self, *, updated: bool = False) -> tuple[OptimizerValues, StorageLayout]:
        """Return the optimizers' current values and storages."""
        alive = self._commit_points.alive()
        layout = self.layout
        if layout is None or (values := layout.guarded_values(alive)) is None:
            values = OptimizerValues(alive)
            if layout is None or not layout.covers(values):
                self.layout = StorageLayout(values)
                self._served.slots.forget(self.layout.by_storage)
        assert self.layout is not None
        self.states = values.states
        if updated:
            addresses = self.layout.addresses
            self._updates_in_place = addresses is self._addresses or addresses == self._addresses
            before = values.opaque if self._opaque is None else self._opaque
            changed = (one for key, one in values.opaque.items() if before.get(key) != one)
            self._uncarried = next(changed, ("", 0))[0]
        self._addresses, self._opaque = self.layout.addresses, values.opaque
        return values, self.layout

    def release(self) -> bool:
        """Call before an update. Returns whether the layout is kept.

        It is not if updates replace their tensors: it would keep the old ones alive next to the new ones.
        """
        if not self._updates_in_place:
            self.layout = None
        return self._updates_in_place

    def begin(self, optimizer: Optimizer, scratch: dict[int, ByteRanges]) -> OptimizerCapture:
        served_state = self._served
        ordinal, first = self._commit_points.note_step(optimizer)
        self.stepping, self.is_first_update = updated_by(optimizer), first
        for member in self._commit_points.members():
            note_parameters(member)
        if first:
            served_state.retention.check_closely()
        if not self._peers.structure:
            self._peers.structure = shard_identity(
                {str(at): one for at, one in enumerate(parameters_of(optimizer))}
            )
        values, layout = self.survey()
        served_state.slots.begin()
        self.active = True
        regions = served_state.retention.scratch = {
            layout.by_storage[key].name: ranges for key, ranges in scratch.items() if key in layout.by_storage
        }
        division = (
            Division(layout, self._commit_points.alive(), optimizer, regions) if self.mirrored else None
        )
        served_state.gradients.before_capture(layout.parameters)
        return OptimizerCapture(ordinal, values, layout, division)

    def abandon(self) -> None:
        """End a capture without pages."""
        self.active = False
        self._served.slots.end()
        self._served.gradients.end_capture()

    def finish(self, capture: OptimizerCapture) -> tuple[tuple[bytes, ...], tuple[Problem, ...]]:
        served_state, peers = self._served, self._peers
        self.compare()
        due = peers.is_due()
        with served_state.lock:
            try:
                slots, layout, division = served_state.slots, capture.layout, capture.division
                logged = None if division is None else division.logged
                gradients, left_out = served_state.gradients.for_snapshot(
                    self.stepping,
                    self._slot_of,
                    logged,
                    is_any_reached=slots.has_reached(served_state.gradients.storage_keys),
                )
                for index, region in () if division is None else division.in_snapshot.items():
                    slots.reach(region.storage, region.tensor, slot_of_region(index))
                samples = layout.sample()
                gradient_samples = served_state.gradients.sample()
                review = served_state.retention.start_review(layout, samples)
                in_log = (
                    served_state.gradients.whole_storages(logged, min_bytes=_MIN_LOGGED_BYTES)
                    if logged and peers.is_alone and slots.has_reached(served_state.gradients.storage_keys)
                    else ()
                )
                readings.fetch([samples, gradient_samples, *review, *slots.start_reading(in_log)])
                served_state.retention.review(review)
                digests = layout.digests(samples)
                digests |= served_state.gradients.digests(self.stepping, gradient_samples)
                unconfirmed = slots.unconfirmed() if peers.can_compare() else []
                compared = slots.comparable() if due else unconfirmed
                slot_pages = slots.finish_reading(compared)
                has_private = division is not None and bool(slots.unconfirmed())
                shareable = slots.shareable() if division is not None and peers.is_alone else []
            finally:
                self.abandon()
            orders = {} if division is None else division.state_orders()
            self._facts = pages.to_page(
                self._describe() | {"orders": orders, "left out": left_out}, self._facts
            )
        capture.digests = digests
        if not unconfirmed:
            self._unshared = ()
        if due or unconfirmed:
            self._announced = (digests, [(entry, entry.fingerprint) for entry in compared])
            needed = sorted(served_state.gradients.needed)
            peers.announce(
                {"digests": digests, "contents": [one.fingerprint for one in compared], "needed": needed}
            )
        elif shareable and not slots.uncopied:
            self._announced = ({}, [(entry, entry.fingerprint) for entry in shareable])
            contents = [entry.fingerprint for entry in shareable]
            peers.announce({"contents": contents, "node": peers.node})
            capture.shared = [entry.fingerprint for entry in shareable if entry.flags & StorageFlag.SHARED]
        header = {
            "stepping": capture.ordinal,
            "digests": digests,
            "gradients": gradients,
            "next_slot": slots.next_slot,
        }
        if division is not None:
            names = [region.name for region in division.in_snapshot.values()]
            header[MIRRORED] = {
                "regions": names,
                "digest": division.digest(samples.values),
                "private": has_private,
                "shared": capture.shared,
            }
        return (pages.to_page(header), self._facts, *slot_pages), self._problems(capture)

    def _slot_of(self, tensor: Tensor, include: bool) -> int | None:
        slots, storage = self._served.slots, tensor.untyped_storage()
        entry = slots.reached(storage)
        if entry is None and include and storage.nbytes():
            entry = slots.reach(storage, tensor)
        return None if entry is None else entry.slot

    def _describe(self) -> dict[str, Any]:
        served_state = self._served
        return {
            "optimizers": self._commit_points.describe(),
            "scratch": served_state.retention.scratch,
            "volatile": sorted(served_state.retention.volatile),
            "needed": sorted(served_state.gradients.needed),
            "carried": sorted(served_state.gradients.carried),
            "shardings": served_state.gradients.shardings,
            "replicas": self._peers.export().decode(),
        }

    def resume(self, facts: dict[str, Any]) -> None:
        """Take on what the worker of a snapshot had learned."""
        served_state = self._served
        served_state.retention.scratch = facts.get("scratch", {})
        served_state.retention.volatile.update(facts["volatile"])
        served_state.gradients.needed.update(facts["needed"])
        served_state.gradients.carried.update(facts["carried"])
        served_state.gradients.shardings = facts.get("shardings")
        self.layout = self._opaque = None

    def compare(self) -> bool:
        """Compare the previous snapshot with a replica's, if both were announced. Returns whether that lacks state."""
        if (collected := self._peers.collect()) is not None:
            self._compare_with(*collected)
        return bool(self._unshared) and self._is_unshared_state

    def _compare_with(self, rank: int, theirs: dict[str, Any] | None) -> None:
        digests, entries = self._announced
        contents, self._announced = set(theirs["contents"] if theirs else ()), ({}, [])
        if self._peers.is_alone:
            is_safe = theirs is not None and self._peers.is_as_safe_as_mirror(theirs.get("node"))
            with self._served.lock:
                for entry, fingerprint in entries:
                    # Equality that comes and goes would be found a step too late each time.
                    if theirs is not None and fingerprint not in contents:
                        entry.flags |= StorageFlag.PRIVATE
                self._served.slots.note_comparison(
                    [(entry, is_safe and name in contents) for entry, name in entries]
                )
            return
        with self._served.lock:
            self._served.gradients.needed.update(theirs["needed"] if theirs else ())
            lost = self._served.slots.note_comparison([(one, name in contents) for one, name in entries])
        self._unshared = (findings.unshared(lost, rank),) if lost else ()
        # What every rank makes anew in each step, such as logits, would cost gigabytes per step to mirror.
        self._is_unshared_state = theirs is None or any(entry.age > 1 for entry in lost)
        if theirs is None:
            return
        found: list[Problem] = []
        differing = {key for key, value in digests.items() if theirs["digests"].get(key, value) != value}
        if differing - {"update", "waiting"}:
            found.append(findings.diverged("parameters or optimizer state", rank))
        elif "update" in differing:
            found.append(findings.diverged("gradients", rank))
        self._differences = tuple(found)

    def _problems(self, capture: OptimizerCapture) -> tuple[Problem, ...]:
        found = [findings.unsupported(path, name) for path, name in capture.layout.unsupported[:1]]
        found += [findings.unsupported("state", name) for name in capture.values.unsupported[:1]]
        if self._peers.is_alone:
            found.append(findings.alone(self._peers.split_by()))
        elif why := self._peers.why_unknown():
            found.append(findings.replicas_unknown(why))
        elif names := self._served.uncopied():
            found.append(findings.uncopied(names))
        elif self._uncarried:
            found.append(findings.uncarried(self._uncarried))
        return (*found, *self._differences, *self._unshared)
