"""The base of Keepstep's process groups: torch's ProcessGroup interface, reduced to one method."""

from __future__ import annotations

import functools
import threading
import warnings
from collections.abc import Callable
from datetime import timedelta
from typing import Any, ClassVar

import torch
import torch.distributed as dist
import torch.distributed.distributed_c10d as c10d

from keepstep.worker.groups import c10d_compat
from keepstep.worker.groups.backend_names import NcclRequest
from keepstep.worker.groups.barriers import MONITORED_BARRIER_TAG
from keepstep.worker.groups.call_forms import FORMS, GATHER_INTO_TENSOR, CallForm, RawCall, in_known_form
from keepstep.worker.groups.operators import OperatorGroup, observer_keys

IN_LOADER_WORKER = (
    "{name} in a DataLoader's worker process, which has no rank and cannot communicate. Run the "
    "collective in the training process, and pass the result to the dataset before creating the "
    "loader."
)

BACKEND_NAME = "keepstep"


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


class ForwardingGroup(OperatorGroup):
    """A process group that passes every collective to `collective`, with plain tensors and in one form.

    Attributes:
        backend_name: The name that PyTorch's own group would have. Libraries choose their collectives by it.
    """

    # Creates what `_comm_ptr()` returns. A worker that uses NCCL sets it.
    lend_communicator: ClassVar[Callable[[ForwardingGroup, NcclRequest], int] | None] = None

    def __init__(self, name: str, group_rank: int, size: int, store: dist.Store | None = None) -> None:
        """C++ code, such as the rendezvous of symmetric memory, may use the `store`."""
        stores = [store] if store is not None and _subclasses_may_have_a_store() else []
        super().__init__(*stores, group_rank, size)  # type: ignore[call-overload]
        self._own_rank = group_rank
        self._own_name = name
        self.backend_name = "gloo"
        self.nccl_request: NcclRequest | None = None
        self._lent_communicator = 0
        self._batches: dict[int, tuple[list[RawCall], int | None]] = {}  # by thread

    def collective(self, name: str, arguments: tuple[Any, ...]) -> Any:
        """Start collective `name`, and return its work."""
        raise NotImplementedError

    def start_operation(self, name: str, arguments: tuple[Any, ...]) -> Any:
        if FORMS[name] is not GATHER_INTO_TENSOR:
            return self.collective(name, arguments)
        # PyTorch 2.14's gather into one tensor is a gather into its slices.
        output, tensor, options = arguments
        is_root = options.rootRank == self.getRank()
        outputs = [list(output.view(self.size(), *tensor.shape))] if is_root else []
        return self.collective("gather", (outputs, [tensor], options))

    def getRank(self) -> int:  # noqa: N802 - torch's name
        return getattr(self, "_own_rank", -1)

    def getBackendName(self) -> str:  # noqa: N802 - torch's name
        # C++ code, such as DDP's logger, would take another name to mean that the group has that native backend.
        return BACKEND_NAME

    def name(self) -> str:
        return self.backend_name

    def _get_backend_name(self) -> str:
        return self.backend_name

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

    def _get_backend(self, device: torch.device) -> Any:
        view: Any = c10d_compat.BackendView(self, device)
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

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        """Run gloo's protocol: each rank reports to rank 0, which answers when it has heard from all.

        Only rank 0 applies `timeout`. It allows that much for each rank, since a recovery may come between two.

        Raises:
            RuntimeError: A rank is late. Rank 0's error names it.
        """
        rank = self.getRank()
        arrival = torch.zeros(1, dtype=torch.uint8, device="cpu")
        has_failed = torch.zeros(1, dtype=torch.bool, device="cpu")
        failure = None
        if rank:
            self.wait_at_least(self.collective("send", ([arrival], 0, MONITORED_BARRIER_TAG)), timeout)
            self.wait_at_least(self.collective("recv", ([has_failed], 0, MONITORED_BARRIER_TAG)), timeout)
            if has_failed:
                failure = (
                    f"Rank {rank} successfully reached monitoredBarrier, but received errors while waiting for "
                    "send/recv from rank 0. Please check rank 0 logs for faulty rank."
                )
        else:
            failure = self._await_arrivals(arrival, timeout, wait_all_ranks)
            has_failed.fill_(failure is not None)
            for peer in range(1, self.size()):
                answer = self.collective("send", ([has_failed], peer, MONITORED_BARRIER_TAG))
                if failure is None:
                    answer.wait()
        if failure is not None:
            self.note_timeout(failure)
            raise RuntimeError(failure)

    def _await_arrivals(
        self, arrival: torch.Tensor, timeout: timedelta | None, wait_all_ranks: bool
    ) -> str | None:
        """Receive the other ranks' reports. Return the error, in the words that scripts know from gloo, if any."""
        if timeout is not None and timeout <= timedelta(0):
            return "Rank 0 timed out in monitoredBarrier after 0 ms."
        late: list[str] = []
        for peer in range(1, self.size()):
            report = self.collective("recv", ([arrival], peer, MONITORED_BARRIER_TAG))
            if timeout is None:
                report.wait()
            elif (wait_all_ranks or not late) and not self.ends_within(report, timeout):
                late.append(str(peer))
        if timeout is None or not late:
            return None
        named = f"{'Ranks' if wait_all_ranks else 'Rank'} {', '.join(late)}"
        return (
            f"[Rank 0]: {named} failed to pass monitoredBarrier in {timeout // timedelta(milliseconds=1)} ms"
        )

    def ends_within(self, work: Any, timeout: timedelta) -> bool:
        """Wait for a receive, and return False after `timeout`."""
        raise NotImplementedError

    def wait_at_least(self, work: Any, timeout: timedelta | None) -> None:
        """Wait for `work`, for the longer of `timeout` and the group's own."""
        work.wait()

    def note_timeout(self, reason: str) -> None:
        """Give up the operations that a timeout has left pending."""


def _forwarding_method(name: str, form: CallForm) -> Callable[..., Any]:
    def method(self: ForwardingGroup, *arguments: Any, **keywords: Any) -> Any:
        known = in_known_form(form, arguments, keywords)
        is_observed = bool(torch._C._dispatch_tls_local_include_set().raw_repr() & observer_keys())
        if known is None or is_observed:
            return self.call_through_operator(name, arguments, keywords, is_observed=is_observed)
        start = self.start_operation if form is GATHER_INTO_TENSOR else self.collective
        return start(name, known)

    method.__name__ = name
    return method


def _warn_of_unused_hook(self: ForwardingGroup, hook_id: int, hook: Any) -> None:
    warnings.warn("Keepstep does not call a process group's pre- and post-hooks.", stacklevel=2)


for _name, _form in FORMS.items():
    setattr(ForwardingGroup, _name, _forwarding_method(_name, _form))
for _name in ("register_pre_hook", "register_post_hook"):
    if hasattr(dist.ProcessGroup, _name):
        setattr(ForwardingGroup, _name, _warn_of_unused_hook)
