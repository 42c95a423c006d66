"""Stand-ins for gloo and NCCL, which use the store as those do, and count the sockets that gloo would open.

A full mesh of 2,048 ranks has two million connections, which no single machine can hold.
"""

from __future__ import annotations

import itertools
from array import array
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist

from benchmarks.simulated_job.thread_groups import current_group
from keepstep.worker.groups import gloo
from keepstep.worker.groups.cuda_group import NcclGroup
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.session.recovery import recovery_steps

_GLOO_ADDRESS_BYTES = 160
_NCCL_ID_BYTES = 128
# Reading all addresses costs each member the same, and causes no further traffic. So only some members do.
_FULL_READER_STRIDE = 64
_ports = itertools.count(20_000)


class SimulatedGloo:
    """Takes the place of `ProcessGroupGloo`."""

    _Options = SimpleNamespace

    def __init__(self, store: Any, rank: int, size: int, options: Any) -> None:
        store.set(f"0/{rank}", bytes(_GLOO_ADDRESS_BYTES) + array("q", range(size)).tobytes())
        for peer in range(size) if rank % _FULL_READER_STRIDE == 0 else [0]:
            store.wait([f"0/{peer}"], options._timeout)
            store.get(f"0/{peer}")
        current_group().simulated_sockets += size - 1

    @staticmethod
    def create_device(**options: Any) -> None:
        current_group().simulated_sockets += 1  # its listener

    def set_timeout(self, timeout: object) -> None:
        """It runs no operations."""


class SimulatedNccl:
    """Takes the place of `ProcessGroupNCCL`."""

    class Options:
        def __init__(self) -> None:
            self.config = SimpleNamespace()

    def __init__(self, store: Any, rank: int, size: int, options: Any) -> None:
        self._store = store
        self._rank = rank

    def create_communicator(self) -> None:
        if self._rank == 0:
            self._store.set("0", bytes(_NCCL_ID_BYTES))
        else:
            self._store.get("0")


def use_for_first_time(group: NcclGroup, size: int) -> None:
    """Do what the first collective on a CUDA tensor does before its launch."""
    group._rendezvous([("communicator", size)])
    group.backend.create_communicator()


def install() -> None:
    dist.ProcessGroupGloo = SimulatedGloo
    dist.ProcessGroupNCCL = SimulatedNccl
    dist.ProcessGroup._register_backend = lambda *arguments: None
    # A group asks its default backend for its rank and size, if it has one.
    dist.ProcessGroup._set_default_backend = lambda *arguments: None
    dist.ProcessGroup._get_backend = lambda *arguments: None
    # These scan the whole process, which holds the sockets and threads of other ranks too.
    gloo._listening_ports = lambda: {next(_ports)}
    gloo._descriptors = tuple
    gloo.thread_states = dict
    # Without a device index, the fabric makes no CUDA call.
    recovery_steps.monitored_fabric = lambda session, host: NcclFabric(host, torch.device("cuda"))
