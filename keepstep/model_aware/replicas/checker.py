"""Schedule a worker's replica comparisons: at the start, periodically, and before its state is copied."""

from __future__ import annotations

import hashlib
import json
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from keepstep.core.events import ReplicaChecked, SourcesDiverged
from keepstep.core.replicas.comparison import (
    ReplicaEntry,
    ReplicaKind,
    choose_sources,
    compare,
    decode_all,
    encode,
    list_names,
)
from keepstep.core.text import numbers
from keepstep.errors import ProtectionError
from keepstep.model_aware.replicas.extras import ReplicatedExtras
from keepstep.model_aware.replicas.inventory import ReplicaInventory
from keepstep.model_aware.replicas.sets import ReplicaSets
from keepstep.worker.session.state_report import ROUNDS

if TYPE_CHECKING:
    from keepstep.model_aware.session import ModelAwareSession
    from keepstep.model_aware.state.recorder import StateRecorder
    from keepstep.worker.groups.store import AgentStore

# The sets are fixed before step 2 commits, counted from the job's start or its checkpoint. Until then a failure
# restarts all ranks, so none can miss them.
CONTRIBUTE_STEP, DERIVE_STEP = 1, 2
MAX_PER_RANK_BYTES = 64 << 20
FIX = "register it with run.protect(per_rank={...})"


class ReplicaChecker:
    """Compares this worker's state with its replicas'. Runs on the training thread, and never raises from a
    check.
    """

    def __init__(self, session: ModelAwareSession, recorder: StateRecorder) -> None:
        self._session = session
        self._recorder = recorder
        self._protected = session.protected
        self._inventory = ReplicaInventory(session.protected)
        self._extras = ReplicatedExtras(session.protected, self._inventory)
        self._sets = ReplicaSets()
        self._knows_set = self._lacks_sets = False
        self._period = session.link.welcome.replica_check_steps
        # Objects that differ and are small enough for the replicated extras.
        self._in_extras: set[str] = set()
        self._bases: dict[int, bytes] = {}  # step count -> the replicated extras from before that update
        self._unverified: set[str] = set()  # names in which the sources of a copy differed
        self._failed = False
        self.excluded: frozenset[str] = frozenset()  # per-rank from the start: never copied from a replica

    # ---- while training -------------------------------------------------------------------------

    def at_boundary(self) -> None:
        """Call between two steps, before the record is written."""
        self._guarded(self._at_boundary)

    def at_barrier(self) -> None:
        """Call before the commit barrier's record is written."""
        self._guarded(self._at_barrier)

    def _guarded(self, check: Callable[[], None]) -> None:
        if self._failed:
            return
        try:
            check()
        except Exception as error:
            self._failed, self._recorder.extras = True, b""
            self._warn(f"replicas are no longer compared ({type(error).__name__}: {error})")

    def _at_barrier(self) -> None:
        step = self._session.machine.step_count
        self._bases.pop(step - 1, None)
        self._recorder.extras = self._bases[step + 1] = self._extras.at_barrier()

    def _at_boundary(self) -> None:
        session = self._session
        step = session.machine.step_count
        gathered = None
        if not self._knows_set:
            self._find_set(step - session.checkpoints.start_step)
        elif self._period and step % (interval := max(1, self._period // ROUNDS)) == 0:
            gathered = self._extras.gather_samples()
            rounds = min(ROUNDS, self._period)
            share = step // interval % rounds
            table = encode(self._table(lambda name: zlib.crc32(name.encode()) % rounds == share))
            lineage = session.machine.lineage.digest
            session.link.send(ReplicaChecked(worker=session.worker, step=step, lineage=lineage, table=table))
        pending = self._protected.diverged.pending
        while pending:
            self._keep_per_rank([pending.popleft() for _ in range(len(pending))])
        self._recorder.extras = self._extras.at_boundary(gathered)
        if self._in_extras and (grown := {name for name in self._in_extras if not self._extras.track(name)}):
            self._in_extras -= grown
            self._promote(grown)

    def _table(self, selected: Callable[[str], bool] = lambda name: True) -> dict[str, ReplicaEntry]:
        skipped = self.excluded.union(self._recorder.recorded_buffers)
        table = self._inventory.table(lambda name: name not in skipped and selected(name))
        for name in table.keys() & self._protected.diverged.known:
            table[name] = ReplicaEntry(0, 0, ReplicaKind.PER_RANK)
        return table

    def _warn(self, reason: str, *, once: bool = False) -> None:
        self._protected.inexact.mark(reason, once=once)
        self._session.log(f"warning: {reason}")

    # ---- replica sets ---------------------------------------------------------------------------

    def _find_set(self, step: int) -> None:
        session = self._session
        assert session.store is not None and session.rank is not None
        try:
            if step == CONTRIBUTE_STEP:
                self._sets.contribute(session.store, session.rank, session.machine.shard, self._table())
            elif step == DERIVE_STEP:
                redundancy = session.link.welcome.redundancy
                self._sets.derive(session.store, session.world_size, MAX_PER_RANK_BYTES, redundancy)
        except (ProtectionError, TimeoutError) as error:
            session.log(f"replica sets are derived from parameter names and shapes only: {error}")
        if step >= DERIVE_STEP:
            self._join_set()
            self._keep_per_rank(self.excluded)

    def _join_set(self) -> None:
        session = self._session
        assert session.rank is not None
        self._knows_set = True
        own = self._sets.of(session.rank)
        if own is None:
            return
        self.excluded = frozenset(own.per_rank)
        if len(own.ranks) == 1:
            self._period = 0
        if not own.split_by:
            return
        with session.lock:
            machine = session.machine
            machine.shard = hashlib.blake2b(
                f"{machine.shard} {own.ranks}".encode(), digest_size=16
            ).hexdigest()
            if machine.has_state:
                machine.held_shard = machine.shard
        if session.rank == own.ranks[0]:
            outcome = (
                f"ranks {numbers(own.ranks)} are replicas"
                if own.ranks[1:]
                else "this rank has no replica"
                + (f": {FIX}" if session.link.welcome.redundancy == "off" else "")
            )
            session.log(f"state such as {list_names(own.split_by)} differs between ranks; {outcome}")

    def before_rendezvous(self, store: AgentStore) -> None:
        """Publish the replica sets before a recovery's rendezvous."""
        self._sets.publish(store)

    def after_rendezvous(self, store: AgentStore) -> None:
        """Let a replacement learn which ranks it may copy from. Call in a recovery, before the vote."""
        if not self._knows_set or self._lacks_sets:
            self._sets.adopt(store)
            self._inherit_set()

    @property
    def encoded_sets(self) -> bytes:
        """The job's replica sets, for `after_rebuild` on a replacement."""
        return self._sets.encoded

    def _inherit_set(self) -> None:
        self._lacks_sets = not self._sets.encoded  # there are none, or no rank survived to publish them
        self._join_set()
        self._protected.diverged.pending.extend(self.excluded)

    # ---- state that differs by design -----------------------------------------------------------

    def _keep_per_rank(self, names: Iterable[str]) -> None:
        known = self._protected.diverged.known
        if not (new := set(names) - known):
            return
        known |= new
        self._in_extras.update(filter(self._extras.track, new))
        if self._promote(new - self._in_extras) and self._session.rank == 0:
            self._session.log(
                f"state that differs between ranks is backed up per rank: {list_names(sorted(new))}"
            )

    def _promote(self, names: set[str]) -> bool:
        """Move state into the per-rank record, a parameter together with its optimizer state."""
        if not names:
            return True
        diverged, parameter_of = self._protected.diverged, self._inventory.parameter_of
        owners = set(map(parameter_of, names))
        table = self._inventory.table(lambda name: name in diverged.names or parameter_of(name) in owners)
        if sum(entry.bytes for entry in table.values()) > MAX_PER_RANK_BYTES:
            if not names <= self.excluded:
                what = list_names(sorted(names))
                self._warn(f"{what} differs between ranks and is too large to back up automatically: {FIX}")
                return False
            table = {name: table[name] for name in table.keys() & names}
        diverged.add(table)
        return True

    # ---- copies ---------------------------------------------------------------------------------

    def as_source(self, store: AgentStore, *, alone: bool) -> dict[str, Any]:
        """Publish checksums of all state unless this is the only source. Returns data for `after_copy`."""
        if not alone:
            table: dict[str, ReplicaEntry] = {}
            self._guarded(lambda: table.update(self._table()))
            slices: list[dict[str, int]] = [{}, {}]  # now, and before the last update
            self._guarded(lambda: self._read_slices(slices))
            store.set(f"slices/{self._session.worker}", json.dumps(slices, sort_keys=True).encode())
            store.set(f"checksums/{self._session.worker}", encode(table))
        return self.source_data()

    def _read_slices(self, slices: list[dict[str, int]]) -> None:
        """Fill in the slices of the tensors that a copy provides. The others come from the lost rank's record."""
        recorded = self.excluded.union(self._recorder.recorded_buffers, self._protected.diverged.names)
        for found, snapshot in zip(slices, (None, self.source_data()["base"]), strict=True):
            found.update(item for item in self._extras.slices(snapshot).items() if item[0] not in recorded)

    def source_data(self, step: int | None = None) -> dict[str, Any]:
        """Return what `after_copy` needs to know about this worker as the source at `step`, by default its own."""
        base = self._bases.get(self._session.machine.step_count if step is None else step, b"")
        return {"base": base, "diverged": sorted(self._protected.diverged.known - self.excluded)}

    def choose_sources(
        self,
        store: AgentStore,
        sources: Sequence[int],
        step: int,
        timeout_s: float,
        fetch_extras: Callable[[], bytes],
    ) -> list[int]:
        """Compare the sources of a copy and return those to copy from.

        Args:
            fetch_extras: Returns the lost rank's last replicated extras, or b"". It is only called if the sources differ.
        """
        self._unverified = set()
        if len(sources) < 2:
            return list(sources)
        encoded = {source: store.get_within(f"checksums/{source}", timeout_s) for source in sources}
        # Tables leave out state that is known to differ but is too large for a record. Its slices still tell.
        slices = {source: store.get_within(f"slices/{source}", timeout_s) for source in sources}
        if len(set(encoded.values())) == len(set(slices.values())) == 1:
            return list(sources)
        tables, extras = decode_all(encoded), fetch_extras()
        result, moment = compare(tables), int(self._extras.precedes_update(extras))
        samples = {source: json.loads(data)[moment] for source, data in slices.items()}
        choice = choose_sources(tables, result, samples, self._extras.slices(extras))
        self._unverified = set(choice.unverified)
        if result.corrupted:
            self._warn(f"the replicas to copy from differ in {list_names(result.corrupted)}", once=True)
            self._session.link.send(
                SourcesDiverged(
                    worker=self._session.worker,
                    step=step,
                    names=result.corrupted,
                    sources=tuple(sources),
                    outvoted=result.outvoted,
                )
            )
        return list(choice.sources)

    def after_load(self) -> None:
        """Call after the state was loaded from a checkpoint."""
        self._inventory.watch_frozen()

    def after_migration(self, extras: bytes) -> None:
        """Call after the state was copied from the rank's earlier worker, which needs no correction."""
        self._extras.inherit(extras)

    def after_rebuild(self, extras: bytes, encoded_sets: bytes) -> None:
        """Call after the rank's own state was restored from its mirror, which needs no correction."""
        if self._lacks_sets:
            self._sets.encoded = encoded_sets
            self._inherit_set()
        self._extras.inherit(extras)
        self._inventory.watch_frozen()
        self._bases = {}

    def after_copy(self, step: int, extras: bytes, source: dict[str, Any]) -> None:
        """Correct the copy with the lost rank's replicated extras, after its record is loaded."""
        restored = {*self._protected.diverged.names, *self._recorder.recorded_buffers}
        restored.update(source.get("replaced", ()))  # after a resize, the extras describe other shards
        differed = self._extras.apply(extras, source["base"], restored)
        self._inventory.watch_frozen()
        self._bases = {step: source["base"]}
        unverified = self._unverified.union(source["diverged"]) - restored - self._extras.covered(extras)
        if lost := sorted(unverified.union(name for name, exact in differed.items() if not exact)):
            self._protected.inexact.mark_wrong(
                f"{list_names(lost)} differs between ranks and could not be restored exactly: {FIX}"
            )
        self._protected.diverged.pending.extend([*differed, *source["diverged"]])
