"""The base of Keepstep's process groups: torch's ProcessGroup interface, reduced to one method."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from typing import Any, ClassVar

import torch
import torch.distributed as dist
import torch.distributed.distributed_c10d as c10d

from keepstep.worker.groups import c10d_compat, fake_collectives
from keepstep.worker.groups.backend_names import NcclRequest

IN_LOADER_WORKER = (
    "{name} in a DataLoader's worker process, which has no rank and cannot communicate. Run the "
    "collective in the training process, and pass the result to the dataset before creating the "
    "loader."
)

BACKEND_NAME = "keepstep"
_WITH_SPLIT_SIZES = frozenset({"all_to_all_single", "alltoall_base"})


def register_backend(create: Callable[..., ForwardingGroup], devices: list[str]) -> None:
    """Make PyTorch build the groups of BACKEND_NAME with `create(options, pg_options)`."""
    dist.Backend.register_backend(BACKEND_NAME, create, extended_api=True, devices=devices)
    # PyTorch attaches its flight recorder to the groups of all other backends, which fails without a native backend.
    self_recording: set[str] = getattr(c10d, "_FR_SELF_RECORDING_BACKENDS", set())
    self_recording.add(BACKEND_NAME)


@functools.cache
def _subclasses_may_have_a_store() -> bool:
    """PyTorch has allowed that since some point in the development of 2.14."""
    try:
        type("Probe", (dist.ProcessGroup,), {})(dist.HashStore(), 0, 1)
    except TypeError:
        return False
    return True


class ForwardingGroup(dist.ProcessGroup):
    """A process group that passes every collective to `collective`."""

    # Creates what `_comm_ptr()` returns. A worker that uses NCCL sets it.
    lend_communicator: ClassVar[Callable[[ForwardingGroup, NcclRequest], int] | None] = None

    def __init__(self, name: str, group_rank: int, size: int, store: dist.Store | None = None) -> None:
        """C++ code, such as the rendezvous of symmetric memory, may use the `store`."""
        stores = [store] if store is not None and _subclasses_may_have_a_store() else []
        super().__init__(*stores, group_rank, size)  # type: ignore[call-arg, arg-type]
        self._own_rank = group_rank
        self._own_name = name
        self.nccl_request: NcclRequest | None = None
        self._lent_communicator = 0
        self._batches: dict[int, tuple[list[Any], int | None]] = {}  # by thread

    def collective(self, name: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Start collective `name`, and return its work."""
        raise NotImplementedError

    def getRank(self) -> int:  # noqa: N802 - torch's name
        return getattr(self, "_own_rank", -1)

    def getBackendName(self) -> str:  # noqa: N802 - torch's name
        return BACKEND_NAME

    def getGroupName(self) -> str:  # noqa: N802 - torch's name
        return self._own_name

    @property
    def group_name(self) -> str:  # type: ignore[override]
        return self._own_name

    def _set_group_name(self, name: str) -> None:
        """Do nothing: the name was already passed to the constructor."""

    @property
    def _device_types(self) -> list[torch.device]:
        devices = [torch.device("cpu")]
        if torch.cuda.is_available():
            devices.append(torch.device("cuda"))
        return devices

    def barrier(self, *arguments: Any, **options: Any) -> Any:
        return self.collective("barrier", arguments, options)

    def _get_backend(self, device: torch.device) -> Any:
        view: Any = c10d_compat.BackendView(device)
        lend = ForwardingGroup.lend_communicator
        if device.type == "cuda" and lend is not None and (request := self.nccl_request) is not None:

            def communicator() -> int:
                self._lent_communicator = self._lent_communicator or lend(self, request)
                return self._lent_communicator

            view._comm_ptr = communicator
        return view

    def get_backend(self, device: torch.device) -> Any:
        return self._get_backend(device)

    def start_batch(self, count: int | None = None) -> None:
        """Hold back this thread's next `count` operations, or all up to `_end_coalescing`, to launch them together."""
        self._batches[threading.get_ident()] = ([], count)

    def _start_coalescing(self, device: torch.device) -> None:
        self.start_batch()

    def gather_single(self, output: torch.Tensor, tensor: torch.Tensor, options: Any) -> Any:
        """PyTorch 2.14's gather into one tensor, as a gather into its slices."""
        is_root = options.rootRank == self.getRank()
        outputs = [list(output.view(self.size(), *tensor.shape))] if is_root else []
        return self.collective("gather", (outputs, [tensor], options), {})


def _make(name: str) -> Callable[..., Any]:
    def collective(self: ForwardingGroup, *arguments: Any, **options: Any) -> Any:
        if name in _WITH_SPLIT_SIZES:
            # PyTorch accepts any sequence of integers, such as a NumPy array, and reads it during the call.
            sizes = [list(map(int, sequence)) for sequence in arguments[2:4]]
            arguments = (*arguments[:2], *sizes, *arguments[4:])
        return self.collective(name, arguments, options)

    collective.__name__ = name
    return collective


for _name in fake_collectives.FAKES:
    if _name != "barrier":
        setattr(ForwardingGroup, _name, _make(_name))
