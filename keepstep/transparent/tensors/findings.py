"""The problems that this package reports."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from importlib.machinery import EXTENSION_SUFFIXES
from types import ModuleType

from torch.optim import Optimizer

from keepstep.core.replicas.comparison import list_names
from keepstep.transparent.problems import Problem
from keepstep.transparent.tensors.optim.traits import parameters_of
from keepstep.transparent.tensors.storages.slots import INLINE_BYTES, StorageEntry


class NoReplica(Problem):
    """No other rank holds this state. The snapshot can still be restored from this worker, as in a migration."""

    __slots__ = ()


class Alone(NoReplica):
    """The rank has never had a replica, so a recovery would use its mirror."""

    __slots__ = ()


class ReplicasUnknown(Alone):
    """The replica sets are overdue, so only a mirror is known to hold the rank's state."""

    __slots__ = ()


class Unshared(NoReplica):
    """The rank has large tensors that its replica lacks, so a recovery would use its mirror."""

    __slots__ = ()


def alone(split_by: Sequence[str]) -> Alone:
    detail = f" ({list_names(split_by)} differs)" if split_by else ""
    return Alone(
        "optimizer",
        f"no other rank holds the same parameters and optimizer state{detail}",
        "Mirror them with --redundancy auto, or run at least two data-parallel replicas with DDP or HSDP.",
    )


def replicas_unknown(why: str) -> ReplicasUnknown:
    return ReplicasUnknown(
        "optimizer",
        f"its replicas are unknown ({why}), and no mirror holds its state",
        "The ranks keep trying. If this lasts, look for a warning in their logs, or use --redundancy mirror.",
    )


def diverged(what: str, rank: int) -> NoReplica:
    return NoReplica(
        "optimizer",
        f"its {what} differ from those of rank {rank}, which was its replica",
        "Reduce all gradients before the update, and give parameters that differ by rank an optimizer of their own.",
    )


def unshared(entries: Sequence[StorageEntry], rank: int) -> Unshared:
    size_mb = sum(entry.size_bytes for entry in entries) / 1e6
    return Unshared(
        list_names([entry.label for entry in entries]),
        f"{size_mb:.0f} MB of changing tensors differ from those of rank {rank} and exceed the "
        f"{INLINE_BYTES >> 20} MiB that a snapshot holds",
        "Delete them before optimizer.step() if they are no longer needed, or use --redundancy mirror.",
    )


def uncopied(names: Sequence[str]) -> NoReplica:
    return NoReplica(
        list_names(names),
        "the script writes or reuses this between updates, and there is no free memory for the copy that a "
        "replacement would need",
        "Give the job more host memory, or raise its container's memory limit.",
    )


def uncarried(what: str) -> NoReplica:
    return NoReplica(
        "optimizer",
        f"its update changes a {what} in its attributes or groups, which cannot be copied from a replica",
        "Use another optimizer, or keep that value outside it and change it after optimizer.step().",
    )


#: An integration's function returns whether it carries an optimizer's state in a native module to a replacement.
native_state_carriers: list[Callable[[Optimizer, ModuleType], bool]] = []


def why_state_may_be_native(optimizers: Iterable[Optimizer]) -> str | None:
    """Return why an optimizer may have state that no snapshot holds.

    Such state may change the rounding too rarely for a drill to notice.
    """
    for optimizer in optimizers:
        for name, value in vars(optimizer).items():
            if _is_native_module(value) and not any(
                carries(optimizer, value) for carries in native_state_carriers
            ):
                return f"{type(optimizer).__name__}.{name} is a native module, whose state no snapshot holds"
            # Without a GPU, DeepSpeed's FusedAdam runs on C++ objects that all its instances share.
            if name == "multi_tensor_adam" and any(tensor.is_cpu for tensor in parameters_of(optimizer)[:1]):
                return f"on CPUs, {type(optimizer).__name__}.{name} has native state that no snapshot holds"
    return None


def _is_native_module(value: object) -> bool:
    return type(value) is ModuleType and str(vars(value).get("__file__")).endswith(tuple(EXTENSION_SUFFIXES))


def unsupported(path: str, type_name: str) -> Problem:
    return Problem(
        f"optimizer {path}",
        f"a {type_name} cannot be copied from a replica",
        "Use an optimizer whose parameters and state are dense tensors or DTensors.",
    )
