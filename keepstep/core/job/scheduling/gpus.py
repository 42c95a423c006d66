"""Give each slot of a transparent job the GPU that its first rank was seen to use.

A slot stands for a GPU in placement, quarantines and health signals, but an unmodified script chooses its GPU itself.
So each rank reports its choice at its first commit point. If one differs from what its slot suggests, the agents get
a table, by which later workers order their devices. A GPU that the script may have left out on purpose is in no table.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import asdict

from keepstep.core.actions import AssignGpus
from keepstep.core.devices import NO_GPU, GpuReference, gpu_at, gpus_in_order
from keepstep.core.events import GpuChosen
from keepstep.core.job.protection.notices import add_notice
from keepstep.core.state.job_state import JobState
from keepstep.core.state.scheduling.gpus import GpuLayout

_SLOTS_WITHOUT_GPU = (
    "some slots get no spare, because the ranks use all GPUs of their node or the script leaves the others out. "
    "Without a spare there are no drills or migrations, and a failed rank restarts on its own GPU. To give spares "
    "GPUs, list those of the ranks first and theirs last in CUDA_VISIBLE_DEVICES, and select cuda:LOCAL_RANK"
)


def gpu_chosen(state: JobState, event: GpuChosen) -> None:
    """Record the choice of a rank's first worker. Later workers check for themselves that they keep to the layout."""
    gpus = state.gpus
    rank = state.rank_of(event.worker)
    if rank is None or not state.is_member(event.worker) or gpus.started_workers[rank] != event.worker:
        return
    if rank not in gpus.choices:
        gpus.choices[rank] = event
        gpus.is_outdated |= gpus.is_partial or not _is_expected(state, rank, event)


def _is_expected(state: JobState, rank: int, choice: GpuChosen) -> bool:
    worker = state.members.workers[choice.worker]
    slot_gpus = state.gpus.of_node(worker.node)
    if worker.slot >= len(slot_gpus) or slot_gpus[worker.slot] != choice.gpu:
        return False
    if (layout := state.gpus.layout) is not None:
        indexes = layout.device_indexes
        return len(indexes) == state.config.world_size and indexes[rank] == choice.device_index
    sees_every_slot = set(choice.visible).issuperset(slot_gpus)
    return sees_every_slot and choice.device_index == rank % _ranks_per_node(state)


def advance_gpu_layout(state: JobState) -> None:
    """Derive the layout before any rule could place a rank. A report may have been lost with its node."""
    gpus = state.gpus
    if not gpus.is_outdated or state.lifecycle.restarting:
        return
    is_complete = len(gpus.choices) == len(gpus.started_workers)
    # Late reports are collected until they matter, since each layout goes to the ledger and to all nodes.
    is_needed = state.progress.setup_over and (not gpus.is_partial or bool(state.gone()))
    if not (is_complete or is_needed):
        return
    before = {node: gpus.of_node(node) for node in state.members.slots}
    gpus.is_outdated = False
    gpus.is_partial = not is_complete
    gpus.layout = _derive_layout(state)
    state.persist("note", {"about": "gpus", **asdict(gpus.layout)})
    for node in before:
        offer_slots(state, node, gpus.offered_slots[node])

    def new_slot(node: str, slot: int) -> int | None:
        earlier = before.get(node, ())
        now = gpus.of_node(node)
        return now.index(earlier[slot]) if slot < len(earlier) and earlier[slot] in now else None

    state.policy.move_deferred(new_slot)


def offer_slots(state: JobState, node: str, slots: int) -> None:
    """Register those of a node's slots that have a GPU, and tell its agent which."""
    gpus = state.gpus
    gpus.offered_slots[node] = slots
    if gpus.layout is None:
        state.members.offer(node, slots)
        return
    slot_gpus = gpus.of_node(node)
    state.members.offer(node, len(slot_gpus))
    state.actions.append(AssignGpus(node=node, gpus=slot_gpus, device_indexes=gpus.layout.device_indexes))
    if len(slot_gpus) < slots and state.config.spares:
        gpus.has_unused_slots = True
        add_notice(state, _SLOTS_WITHOUT_GPU)
    for worker in state.members.of_node(node):
        if worker.active and worker.slot >= len(slot_gpus) and not state.is_member(worker.number):
            state.kill(worker.number, f"slot {worker.slot} of {node} has no GPU")


def _ranks_per_node(state: JobState) -> int:
    return state.config.ranks_per_node or state.config.world_size


def _derive_layout(state: JobState) -> GpuLayout:
    choices = state.gpus.choices
    by_node: dict[str, dict[int, GpuChosen | None]] = defaultdict(dict)
    for rank, number in enumerate(state.gpus.started_workers):
        worker = state.members.workers[number]
        by_node[worker.node][worker.slot] = choices.get(rank)
    nodes = {node: _NodeChoices(by_slot) for node, by_slot in by_node.items() if any(by_slot.values())}
    # PyTorch's tutorials select `rank % device_count()`, which means any GPU.
    is_modulo = all(
        len(choice.visible) > 1 and choice.device_index == rank % len(choice.visible)
        for rank, choice in choices.items()
    )
    allows_others = is_modulo or all(node.uses_first_gpus() for node in nodes.values())
    first = next(iter(nodes.values()))
    is_unrestricted = allows_others and first.candidates == first.launcher_gpus
    return GpuLayout(
        device_indexes=_device_indexes(state, is_modulo=is_modulo),
        by_node={name: node.slot_gpus(allows_others=allows_others) for name, node in nodes.items()},
        elsewhere=None if is_unrestricted else first.slot_gpus(allows_others=allows_others),
    )


def _device_indexes(state: JobState, *, is_modulo: bool) -> tuple[int, ...]:
    """Return each rank's device index. Where a report is missing, the others suggest one."""
    choices = state.gpus.choices
    per_node = _ranks_per_node(state)
    by_local_rank = {rank % per_node: choice.device_index for rank, choice in choices.items()}
    device_count = len(next(iter(choices.values())).visible)

    def index_of(rank: int) -> int:
        if rank in choices:
            return choices[rank].device_index
        return rank % device_count if is_modulo else by_local_rank.get(rank % per_node, rank % per_node)

    return tuple(map(index_of, range(state.config.world_size)))


class _NodeChoices:
    """The choices of one node's ranks, by slot. At least one has been reported.

    Attributes:
        launcher_gpus: The GPUs that the node's launcher sees.
        candidates: The GPUs from which the ranks chose. The script may have listed them itself.
    """

    def __init__(self, by_slot: Mapping[int, GpuChosen | None]) -> None:
        self._slots = by_slot.keys()
        self._used = {slot: choice.gpu for slot, choice in by_slot.items() if choice is not None}
        first, *others = filter(None, by_slot.values())
        self.launcher_gpus = gpus_in_order(first.launcher_gpu_count)
        is_shared_list = len(first.visible) > 1 and all(other.visible == first.visible for other in others)
        self.candidates = first.visible if is_shared_list else self.launcher_gpus

    def uses_first_gpus(self) -> bool:
        """Return whether the ranks use the GPUs that LOCAL_RANK would select, in any order."""
        expected = {gpu for slot, gpu in enumerate(self.candidates) if slot in self._slots}
        is_distinct = len(set(self._used.values())) == len(self._used)
        return is_distinct and all(gpu in expected or gpu == gpu_at(slot) for slot, gpu in self._used.items())

    def slot_gpus(self, *, allows_others: bool) -> tuple[GpuReference, ...]:
        """Return the GPU of each slot. With `allows_others`, the slots without a rank get the unused candidates."""
        unused = iter([gpu for gpu in self.candidates if allows_others and gpu not in self._used.values()])
        up_to_last_rank = [
            self._used.get(slot) or next(unused, NO_GPU) for slot in range(max(self._slots) + 1)
        ]
        return (*up_to_last_rank, *unused)
