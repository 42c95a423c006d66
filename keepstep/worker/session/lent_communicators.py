"""NCCL communicators for libraries that call NCCL themselves, and ask a group's backend for `_comm_ptr()`.

The group's own communicator is nonblocking: a call returns ncclInProgress before its kernel is on the stream. A library
that expects PyTorch's default would fail, or read the result too early. So it gets a blocking one of the same ranks.
"""

from __future__ import annotations

import torch
import torch.distributed as dist

from keepstep.core.timeouts import MAX_TIMEOUT_S
from keepstep.errors import UsageError
from keepstep.worker.groups.backend_names import NcclRequest
from keepstep.worker.groups.cuda_group import NcclGroup
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.session.session import Session
from keepstep.worker.session.timeouts import timeout_s

_REASON = (
    "the script takes an NCCL communicator with _comm_ptr(), which a recovery cannot reconnect. "
    "Use the collectives of torch.distributed instead."
)


def lend_communicator(session: Session, group: dist.ProcessGroup, request: NcclRequest) -> int:
    """Turn protection off, and return the handle of a new communicator. All ranks of `group` must call this.

    Raises:
        UsageError: In a warm-up, which has no peers, or if a rank does not call within the group's timeout.
    """
    fabric = session.fabric
    generation = session.machine.generation
    if not session.live or generation is None or not isinstance(fabric, NcclFabric):
        raise UsageError(_REASON)
    if not session.checks.disabled:
        session.disable_protection(_REASON)
    # Waiting on the session's own connection would lock out its other threads.
    store = AgentStore(f"g{generation.number}/lent/{group.group_name}/{dist.get_global_rank(group, 0)}/")
    session.retired_stores.append(store)  # torch's C++ side does not keep it alive
    store.connect(session.directory.dial_store(generation))
    store.set(f"arrived/{group.rank()}", "1")
    try:
        store.gather("arrived/", group.size(), min(request.timeout_s, MAX_TIMEOUT_S))
    except TimeoutError:
        raise UsageError(
            "_comm_ptr() timed out: under Keepstep, all ranks of the group must call it"
        ) from None
    if fabric.device.index is None:
        fabric.device = torch.device("cuda", torch.cuda.current_device())
    with store.connecting("group", group.size()) as prefixed:
        blocking = request._replace(is_blocking=True)
        inner: NcclGroup = fabric.connect(
            prefixed, group.rank(), group.size(), timeout_s(session, "connect"), blocking
        )
    return inner.communicator_handle()
