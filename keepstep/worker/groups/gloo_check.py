"""Check what Keepstep assumes of gloo but a short job would not show. The self-tests of both modes run this."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import torch
import torch.distributed as dist

from keepstep.worker.groups.gloo import POLL_S, GlooFabric, set_backend_timeout, thread_states

CONNECT_TIMEOUT_S = 30.0
LIMIT_S = 5.0


def check_gloo() -> None:
    """Raise RuntimeError unless gloo's threads can be found, and a connected group takes a new timeout."""
    store = dist.HashStore()
    fabrics = [GlooFabric("127.0.0.1"), GlooFabric("127.0.0.1")]
    with ThreadPoolExecutor(2) as pool:
        groups = list(pool.map(lambda rank: fabrics[rank].connect(store, rank, 2, CONNECT_TIMEOUT_S), (0, 1)))
    set_backend_timeout(groups[0]._get_backend(torch.device("cpu")), timedelta(milliseconds=50))
    unanswered = groups[0].allreduce([torch.ones(1)])
    deadline_s = time.monotonic() + LIMIT_S
    while not unanswered.is_completed():
        if time.monotonic() > deadline_s:
            groups[1].allreduce([torch.ones(1)]).wait()  # the group's destructor would wait for it
            raise RuntimeError(
                "gloo keeps the timeout with which it has connected, so a slow rank would fail"
            )
        time.sleep(POLL_S)
    if not any(switches for _, switches in thread_states().values()):
        raise RuntimeError("the threads that run gloo's collectives were not found")
