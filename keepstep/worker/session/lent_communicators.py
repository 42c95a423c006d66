"""NCCL communicators for libraries that call NCCL themselves, and ask a group's backend for `_comm_ptr()`.

The group's own communicator may be nonblocking: a call returns ncclInProgress before its kernel is on the stream. A library
that expects PyTorch's default would fail, or read the result too early. So it gets a blocking one of the same ranks.
"""

from __future__ import annotations

import sys

import torch
import torch.distributed as dist

from keepstep.errors import UsageError
from keepstep.worker.groups.backend_names import NcclRequest
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.process.cuda_graphs import note_lent_communicator
from keepstep.worker.session.session import Session
from keepstep.worker.session.timeouts import connect_timeout_s

_REASON = (
    "the script takes an NCCL communicator with _comm_ptr(), which a recovery cannot reconnect. "
    "Use the collectives of torch.distributed instead."
)
_MEGATRON_SWITCH = " In Megatron, pass --moe-token-dispatcher-type alltoall."


def lend_communicator(session: Session, group: dist.ProcessGroup, request: NcclRequest) -> int:
    """Turn protection off, and return the handle of a new communicator. All ranks of `group` must call this.

    Raises:
        UsageError: In a warm-up, which has no peers, or if a rank does not call within the group's timeout.
    """
    fabric = session.fabric
    if not session.live or session.store is None or not isinstance(fabric, NcclFabric):
        raise UsageError(_REASON)
    if not session.checks.disabled:
        session.disable_protection(_REASON + (_MEGATRON_SWITCH if "megatron.core" in sys.modules else ""))
    store = session.store
    ranks = dist.get_process_group_ranks(group)
    name = f"lent/{group.group_name}/{ranks[0]}"
    try:
        store.meet({f"{name}/arrived": len(ranks)}, request.timeout_s, discard=True)
    except TimeoutError:
        raise UsageError(
            "_comm_ptr() timed out: under Keepstep, all ranks of the group must call it"
        ) from None
    if fabric.device.index is None:
        fabric.device = torch.device("cuda", torch.cuda.current_device())
    limit_s = connect_timeout_s(session, session.world_size)
    inner = fabric.add_group(store, name, ranks, group.rank(), limit_s, request._replace(is_blocking=True))
    note_lent_communicator()
    return inner.communicator_handle()
