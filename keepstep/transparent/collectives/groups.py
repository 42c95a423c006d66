"""The process groups that the script holds, and the table of those that must be connected."""

from __future__ import annotations

import enum
import functools
import inspect
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import torch.distributed.distributed_c10d as c10d

from keepstep.errors import UsageError
from keepstep.patching.pytorch import torch_patches
from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.operations.calls import MESSAGES, CallSummary
from keepstep.worker.groups import c10d_compat
from keepstep.worker.groups.backend_names import NcclRequest, nccl_name_among
from keepstep.worker.groups.barriers import BARRIER_TAG
from keepstep.worker.groups.call_forms import RawCall
from keepstep.worker.groups.forwarding import BACKEND_NAME, ForwardingGroup, register_backend
from keepstep.worker.groups.gloo import OPERATION_TIMEOUT
from keepstep.worker.process.devices import default_gpu_index
from keepstep.worker.process.torch_internals import RELEASE

_threads_without_peers: set[int] = set()


@contextmanager
def collectives_forbidden() -> Iterator[None]:
    """Make this thread's collectives raise, while it runs code of the script that the other ranks do not run."""
    _threads_without_peers.add(threading.get_ident())
    try:
        yield
    finally:
        _threads_without_peers.discard(threading.get_ident())


class Mode(enum.Enum):
    """How calls are issued."""

    SINGLE = enum.auto()
    BATCH = enum.auto()  # NCCL launches them as one operation
    BUCKET = enum.auto()  # the caller reads the result from the future, not from its own tensor


class GroupSpec(NamedTuple):
    """What it takes to connect a group. One without `nccl` has only gloo."""

    key: str
    nccl: NcclRequest | None = None

    @property
    def uses_nccl(self) -> bool:
        return self.nccl is not None

    @property
    def needs_eager_setup(self) -> bool:
        return self.nccl is not None and self.nccl.needs_eager_setup(len(self.ranks))

    @property
    def ranks(self) -> Sequence[int]:
        return channels.group_ranks(self.key)


class LoggedGroup(ForwardingGroup):
    """A group whose calls go to `issue(group, calls, mode)`, which returns one work for all of them."""

    def __init__(
        self,
        spec: GroupSpec,
        options: Any,
        issue: Callable[[LoggedGroup, list[RawCall], Mode], Any],
        table: GroupTable,
    ) -> None:
        """`options` is PyTorch's `_DistributedBackendOptions`."""
        super().__init__(options.group_id, options.group_rank, len(spec.ranks), options.store)
        self.spec = spec
        self.nccl_request = spec.nccl
        self.has_only_nccl = False  # under torchrun, it would send objects by NCCL too
        self.issue = issue
        self._table = table

    def collective(self, name: str, arguments: tuple[Any, ...]) -> Any:
        if _threads_without_peers and threading.get_ident() in _threads_without_peers:
            raise UsageError(f"{name}: the other ranks take no part in this collective")
        if name == "barrier":
            arguments = (self._on_cpu(arguments[0]),)
        if self._batches and (batch := self._batches.get(threading.get_ident())):
            calls, count = batch
            calls.append((name, arguments))
            return self._end_coalescing() if len(calls) == count else None
        return self.issue(self, [(name, arguments)], Mode.SINGLE)

    def channel_of(self, call: CallSummary) -> str:
        """Return the name of the call's channel. Raises if a message has an invalid peer or tag."""
        key = self.spec.key
        if call.name not in MESSAGES:
            return f"{key}/{call.device.type}"
        ranks = self.spec.ranks
        peer = call.peer
        tag: int | str = call.tag
        if not 0 <= peer < len(ranks):
            raise ValueError(f"{call.name}: rank {peer} is not in the group of {len(ranks)} ranks")
        if tag == BARRIER_TAG:
            raise UsageError(f"{call.name}: tag {BARRIER_TAG} is reserved by Keepstep. Use a smaller one.")
        own = ranks[self.getRank()]
        other = ranks[peer]
        if call.device.type == "cuda":
            tag = "cuda"  # NCCL ignores tags
        if own == other:
            tag = f"{tag}-{call.name}"
        source, destination = (own, other) if call.name == "send" else (other, own)
        return channels.message_channel(key, source, destination, tag)

    def _end_coalescing(self, device: torch.device | None = None) -> Any:
        calls, _ = self._batches.pop(threading.get_ident())
        return self.issue(self, calls, Mode.BATCH)

    def _on_cpu(self, given: dist.BarrierOptions) -> dist.BarrierOptions:
        """Return the options of a gloo barrier, also in a group that uses NCCL."""
        on_cpu = dist.BarrierOptions()
        on_cpu.device = torch.device("cpu")
        on_cpu.timeout = given.timeout
        if self.spec.uses_nccl:
            on_cpu.device_ids = given.device_ids
        return on_cpu

    def ends_within(self, work: Any, timeout: timedelta) -> bool:
        try:
            work.wait(timeout)
        except RuntimeError:  # like gloo, this also counts a lost rank as late if the job is unprotected
            return False
        return True

    def wait_at_least(self, work: Any, timeout: timedelta | None) -> None:
        if timeout is not None and timeout.total_seconds() > self._table.timeout_s(self.spec.key):
            work.wait(timeout)
        else:
            work.wait()

    def note_timeout(self, reason: str) -> None:
        self._table.on_timeout(self.spec, reason)

    def set_timeout(self, timeout: timedelta) -> None:
        self._table.timeouts_s[self.spec.key] = timeout.total_seconds()

    def _get_backend(self, device: torch.device) -> Any:
        """Describe a backend that can be split, which pipelines ask for; see `patch_split_group`."""
        view = super()._get_backend(device)
        view.supports_splitting = True
        view.options = SimpleNamespace(_timeout=timedelta(seconds=self._table.timeout_s(self.spec.key)))
        return view

    def get_group_store(self) -> Any:
        return c10d._get_process_group_store(self)

    def _get_sequence_number_for_group(self) -> int:
        return 0

    def shutdown(self) -> None:
        self._table.destroy(self.spec.key)

    def abort(self) -> None:
        self._table.destroy(self.spec.key)


class GroupTable:
    """The groups that a generation must connect. The first is the world, which the commit barrier needs too.

    A destroyed group stays until the next commit point, because a replacement will use it again.

    Args:
        on_timeout: Gets a group that a timeout has made unusable, and the error.
    """

    def __init__(self, on_timeout: Callable[[GroupSpec, str], None] = lambda spec, reason: None) -> None:
        self.specs: dict[str, GroupSpec] = {}
        self.established: frozenset[str] = frozenset()  # the groups that are older than the segment
        self.timeouts_s: dict[str, float] = {}
        self._counts: Counter[str] = Counter()  # groups ever created, by their ranks
        self._destroyed: set[str] = set()
        self.on_timeout = on_timeout

    @property
    def world(self) -> GroupSpec | None:
        return next(iter(self.specs.values()), None)

    def timeout_s(self, key: str) -> float:
        """Return a group's timeout. Zero or less means none, as for gloo."""
        given_s = self.timeouts_s.get(key, 0.0)
        return given_s if given_s > 0 else OPERATION_TIMEOUT.total_seconds()

    def create(self, ranks: Sequence[int], nccl: NcclRequest | None, timeout: timedelta) -> GroupSpec:
        """Add a group. All members create their groups in the same order, so they derive the same key."""
        text = channels.ranks_text(ranks)
        spec = GroupSpec(f"{text}#{self._counts[text]}", nccl)
        self._counts[text] += 1
        self.timeouts_s[spec.key] = timeout.total_seconds()
        self.specs = {**self.specs, spec.key: spec}  # other threads may be iterating
        return spec

    def eager_groups(self, batched: Collection[str]) -> list[str]:
        """Return the groups whose communicators a recovery must create, given those that have `batched` sends.

        Creating one blocks until all members do, so they are listed in an order that all ranks share.
        """
        return sorted(
            key
            for key, spec in self.specs.items()
            if key in self.established
            and (spec.needs_eager_setup or (key in batched and len(spec.ranks) > 2))
        )

    def destroy(self, key: str) -> None:
        """Note that the script has destroyed a group."""
        if key in self.specs and self.specs[key] is not self.world:
            self._destroyed.add(key)

    def commit(self) -> set[str]:
        """Remove the destroyed groups, and return their keys."""
        destroyed, self._destroyed = self._destroyed, set()
        if destroyed or len(self.established) != len(self.specs):
            self.specs = {key: spec for key, spec in self.specs.items() if key not in destroyed}
            self.established = frozenset(self.specs)
            for key in destroyed:
                self.timeouts_s.pop(key, None)
        return destroyed

    def state(self) -> dict[str, Any]:
        """Return the table as it will be after `commit`."""
        groups = [[key, spec.uses_nccl] for key, spec in self.specs.items() if key not in self._destroyed]
        return {
            "groups": groups,
            "nccl": {
                key: [spec.nccl.name, spec.nccl.is_lazy]
                for key, spec in self.specs.items()
                if spec.nccl is not None and key not in self._destroyed
            },
            "counts": dict(self._counts),
            "names": c10d._world.group_count,
            "timeouts": {
                key: limit_s for key, limit_s in self.timeouts_s.items() if key not in self._destroyed
            },
        }

    def load_state(self, state: dict[str, Any]) -> None:
        """Take on another process's table. Peers also need the groups that this script no longer refers to."""
        requests = state.get("nccl", {})  # older checkpoints have none
        specs = {}
        for key, uses_nccl in state["groups"]:
            nccl = NcclRequest(*requests.get(key, ())) if uses_nccl else None
            specs[key] = self.specs.get(key) or GroupSpec(key, nccl)
        self.specs = specs
        self.established = frozenset(self.specs)
        self._counts, self._destroyed = Counter(state["counts"]), set()
        self.timeouts_s = state.get("timeouts", self.timeouts_s)  # older checkpoints have none
        c10d._world.group_count = max(c10d._world.group_count, state["names"])


def replace_backends(
    create: Callable[[Any, NcclRequest | None], LoggedGroup],
    supports: Callable[[set[str]], bool],
    guard: Callable[[], AbstractContextManager[None]],
) -> None:
    """Make torch build groups with `create(options, nccl)`, but report the script's backend.

    `supports` gets the names of a new group's backends. If it returns False, the group is PyTorch's own.
    Any other is built within `guard()`.
    """
    original = c10d._new_process_group_helper
    nccl_name: str | None = None

    def create_group(options: Any, pg_options: Any = None) -> LoggedGroup:
        return create(
            options, None if nccl_name is None else NcclRequest.of(nccl_name, pg_options, options.timeout)
        )

    @functools.wraps(original)
    def new_process_group(
        size: int, rank: int, ranks: list[int], backend: str, *arguments: Any, **options: Any
    ) -> Any:
        nonlocal nccl_name
        config = c10d.BackendConfig(dist.Backend(backend))
        names = set(map(str, config.get_device_backend_map().values()))
        if not supports(names):
            return original(size, rank, ranks, backend, *arguments, **options)
        nccl_name = nccl_name_among(names)
        device = options.pop("device_id", None)  # a bound device would make torch split communicators
        with guard():
            group, store = original(size, rank, ranks, dist.Backend(BACKEND_NAME), *arguments, **options)
        if isinstance(group, LoggedGroup):
            assert store is not None  # only a rank outside the group gets none
            group.backend_name = dist.Backend.backend_type_map[nccl_name or "gloo"].name.lower()
            group.has_only_nccl = "gloo" not in names
            c10d._world.pg_map[group] = (backend, store)
            c10d._world.pg_backend_config[group] = str(config)
            binds_world = device is not None and group.spec.uses_nccl and not ranks
            if binds_world or group.spec.needs_eager_setup:
                eager = dist.BarrierOptions()
                eager.device_ids = [default_gpu_index() if device is None else device.index]
                group.barrier(eager).wait()  # creates the communicator, as PyTorch would
        return group, store

    register_backend(create_group, ["cpu", "cuda"])
    torch_patches.assign(c10d, "_new_process_group_helper", new_process_group)
    c10d_compat.install(LoggedGroup)


def patch_set_timeout() -> None:
    """Make PyTorch's function that changes a group's timeout work on groups that have no backend of their own."""
    original = getattr(c10d, "_set_pg_timeout", None)
    if original is None or hasattr(original, "_sets_logged_groups"):
        return

    @functools.wraps(original)
    def set_pg_timeout(timeout: timedelta, group: Any = None) -> None:
        if isinstance(resolved := group or dist.group.WORLD, LoggedGroup):
            resolved.set_timeout(timeout)
        else:
            original(timeout, group)

    set_pg_timeout._sets_logged_groups = True  # type: ignore[attr-defined]
    torch_patches.assign_everywhere(original, set_pg_timeout)


def patch_split_group() -> None:
    """Make `dist.split_group` create ordinary groups: a communicator's parent does not outlive a failure."""
    original = c10d.split_group
    if hasattr(original, "_creates_groups"):
        return

    @functools.wraps(original)
    def split_group(parent_pg: Any = None, split_ranks: Any = None, *more: Any, **options: Any) -> Any:
        parent = parent_pg or dist.group.WORLD
        if not isinstance(parent, LoggedGroup) or not split_ranks:
            return original(parent_pg, split_ranks, *more, **options)
        given = inspect.signature(original).bind(parent, split_ranks, *more, **options).arguments
        own = next((ranks for ranks in split_ranks if parent.rank() in ranks), None)
        if own is None:
            return dist.GroupMember.NON_GROUP_MEMBER if RELEASE >= (2, 14) else None
        return dist.new_group(
            [parent.spec.ranks[rank] for rank in own],
            timeout=given.get("timeout") or timedelta(seconds=parent._table.timeout_s(parent.spec.key)),
            backend=given.get("backend") or dist.get_backend(parent),
            pg_options=given.get("pg_options"),
            use_local_synchronization=True,
            group_desc=given.get("group_desc"),
        )

    split_group._creates_groups = True  # type: ignore[attr-defined]
    torch_patches.assign_everywhere(original, split_group)
