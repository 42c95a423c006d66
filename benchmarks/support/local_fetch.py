"""The rate of a rebuild from a mirror on the same node, for `sharded.py`. Run this module to measure only that.

The large shard of `mirror_rates.py` trains until its mirror has bases of every age. Each round then rebuilds it in place,
up to its last update, with a new reader. All of that is timed, except for the optimizer's updates.
The baseline is `Tensor.copy_` of the shard's tensors, on one thread, into memory that is already resident.
"""

from __future__ import annotations

import contextlib
from statistics import median
from typing import Any, NamedTuple
from unittest import mock

import torch

from benchmarks.support.common import Options, start, table, write_results
from benchmarks.support.mirror_rates import (
    LIMIT_S,
    QUICK_WIDTH,
    WARM_STEPS,
    WIDTH,
    Workload,
    agent,
    client,
    timed,
)
from benchmarks.workloads.mirror_agent import NODE
from keepstep.core.types import Attempt, Lineage
from keepstep.worker.mirror import rebuild
from keepstep.worker.mirror.mirror import ShardMirror
from keepstep.worker.mirror.replay import apply_update
from keepstep.worker.mirror.shard.codec import CODEC
from keepstep.worker.mirror.shard.shard import Shard

ROUNDS = 5


class Rate(NamedTuple):
    """Bytes per elapsed second, and per second of this process's CPU time."""

    bytes_per_s: float
    bytes_per_cpu_s: float


def fill_mirror(workload: Workload, address: str) -> Lineage:
    """Train, and return the lineage of the last logged update."""
    mirror = ShardMirror(
        client(address, local=True),
        workload.shard,
        CODEC,
        collectives=lambda: 0,
        on_change=lambda coverage: None,
        timeout_s=LIMIT_S,
        resumes_script=True,
    )
    lineage = Lineage()
    with contextlib.closing(mirror):
        mirror.assign(NODE, 0, 0)
        for step in range(WARM_STEPS):
            mirror.begin_step(lineage)
            workload.backward()
            lineage = lineage.extend(Attempt(generation=0, step=step))
            if not mirror.log_update(lineage, workload.optimizer):
                raise RuntimeError(f"the mirror failed: {mirror.coverage.reason}")
            workload.optimizer.step()
    return lineage


def copy_rate(shard: Shard) -> Rate:
    """Overwrite the shard, so that the next rebuild passes its checksums only if it restores every byte."""
    contents = shard.contents()
    tensors = [tensor.data for name in contents.tensors for _, tensor in contents.bulk(name)]
    sources = [torch.ones_like(tensor) for tensor in tensors]

    def copy() -> None:
        for tensor, source in zip(tensors, sources, strict=True):
            tensor.copy_(source)

    size_bytes = sum(tensor.nbytes for tensor in tensors)
    elapsed_s, cpu_s = timed(copy)
    return Rate(size_bytes / elapsed_s, size_bytes / cpu_s)


def rebuild_rate(shard: Shard, address: str, lineage: Lineage) -> Rate:
    """Return the rate at which a rebuild reads bases and gradients. The updates run, but their time is left out."""
    update_times = []
    read_bytes = 0

    def update(*arguments: Any) -> None:
        update_times.append(timed(lambda: apply_update(*arguments)))

    def restore() -> None:
        nonlocal read_bytes
        (reader,) = client(address, local=True).readers([NODE], 0, 1)
        with contextlib.closing(reader):
            read_bytes = rebuild.rebuild(reader, lineage, shard, CODEC, before_update=True).read_bytes

    with mock.patch.object(rebuild, "apply_update", update):
        elapsed_s, cpu_s = timed(restore)
    updates_s, updates_cpu_s = map(sum, zip(*update_times, strict=True))
    return Rate(read_bytes / (elapsed_s - updates_s), read_bytes / (cpu_s - updates_cpu_s))


def local_fetch(*, quick: bool) -> dict[str, float]:
    """Return the figures, which are medians over the rounds."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    torch.set_flush_denormal(True)  # the gradients of so deep a model vanish
    workload = Workload(QUICK_WIDTH if quick else WIDTH)
    with agent() as (address, _):
        lineage = fill_mirror(workload, address)
        shard = workload.shard()
        rounds = [(copy_rate(shard), rebuild_rate(shard, address, lineage)) for _ in range(ROUNDS)]
    return {
        "local_fetch_ratio": median(fetch.bytes_per_s / plain.bytes_per_s for plain, fetch in rounds),
        "local_fetch_cpu_ratio": median(
            fetch.bytes_per_cpu_s / plain.bytes_per_cpu_s for plain, fetch in rounds
        ),
        "local_fetch_gb_per_s": median(fetch.bytes_per_s for _, fetch in rounds) / 1e9,
    }


def main(options: Options) -> None:
    figures = local_fetch(quick=options.quick)
    print(table(("figure", "value"), list(figures.items())))
    write_results(options, figures)


if __name__ == "__main__":
    start(main, __doc__)
