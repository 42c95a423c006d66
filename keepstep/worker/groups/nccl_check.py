"""The NCCL part of the self-test: connect, communicate and abort twice, in a world of one rank."""

from __future__ import annotations

import os
import sys

import torch
import torch.distributed as dist

from keepstep.core.failure_reports import SELF_TEST_FAILED
from keepstep.worker.groups.backend_names import NcclRequest
from keepstep.worker.groups.cuda_group import SETUP_TIMEOUT
from keepstep.worker.groups.nccl import ENVIRONMENT, NcclFabric
from keepstep.worker.process.devices import default_gpu_index

TIMEOUT_S = 60


def _use_generation(device: torch.device) -> None:
    fabric = NcclFabric("127.0.0.1", device)
    store = dist.HashStore()
    gloo = fabric.connect(store, 0, 1, TIMEOUT_S)
    group = fabric.add_nccl(gloo, NcclRequest(timeout_s=TIMEOUT_S), store, meet=lambda *_: None)
    group.create_communicator()
    source = torch.ones(1, device=device)
    gathered = torch.zeros(1, device=device)
    group.allreduce([source], dist.AllreduceOptions()).native_future().wait()
    group.allgather([[gathered]], [source]).wait()
    fabric.collect_errors()
    if gathered.item() != 1 or fabric.failure:
        raise RuntimeError("an NCCL collective gave a wrong result")
    fabric.abort()
    if not fabric.abort_communicators(TIMEOUT_S, TIMEOUT_S):
        raise RuntimeError("an NCCL communicator could not be aborted")


def main() -> None:
    """Exit with an error if Keepstep's NCCL groups do not work."""
    os.environ.update({**ENVIRONMENT, SETUP_TIMEOUT: str(TIMEOUT_S)})
    device = torch.device("cuda", default_gpu_index())
    try:
        torch.cuda.set_device(device)
        torch.zeros(1, device=device)
    except RuntimeError:
        return  # a GPU that is full or in exclusive mode says nothing about PyTorch
    try:
        _use_generation(device)
        _use_generation(device)
    except Exception as error:  # an incompatible PyTorch can raise anything
        print(f"{SELF_TEST_FAILED}{type(error).__name__}: {error}", file=sys.stderr, flush=True)
        os._exit(1)  # the backend's destructor could wait


if __name__ == "__main__":
    main()
