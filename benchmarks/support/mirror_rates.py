"""The rates at which a large shard reaches its mirror, for `sharded.py`. Run this module to measure only these.

The shard is a model with its AdamW state. The agent's store and listener run in a second process. The mirror and
its baseline take turns, and move the same tensors into memory that is already resident. The baselines are
`Tensor.copy_` and one TCP connection on loopback, each with one sending thread.
"""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from statistics import median

import torch
from torch import nn

from benchmarks.support.common import ROOT, Options, start, table, write_results
from benchmarks.workloads.mirror_agent import NODE, TOKEN
from keepstep.core.types import Attempt, Lineage
from keepstep.wire.messages import PROTOCOL_VERSION, PeerHello
from keepstep.wire.transport.dial import SocketCallback, dial
from keepstep.worker.mirror.layout import MirrorLayout
from keepstep.worker.mirror.mirror import ShardMirror
from keepstep.worker.mirror.shard.codec import CODEC
from keepstep.worker.mirror.shard.shard import Shard
from keepstep.worker.mirror.transport.client import MirrorClient
from keepstep.worker.mirror.transport.uplink import Assignment, Uplink
from keepstep.worker.mirror.transport.writer import DATA_CONNECTIONS
from keepstep.worker.tensors.buffers import memory_of

LAYERS = 24
WIDTH, QUICK_WIDTH = 2048, 384  # 1.2 GB and 42 MB of state
WARM_ROUNDS, ROUNDS = 2, 7
WARM_STEPS, STEPS = 7, 6  # the mirror has its full size after one period of the rolling snapshot
LIMIT_S = 300.0
LINK_BYTES_PER_S = 25e9 / 8 / 8  # a rank's share of 25 Gbit/s on a node with 8 GPUs
_SO_MAX_PACING_RATE = 47


class Workload:
    """A model whose backward pass mostly sleeps, as a CPU does while a GPU computes."""

    def __init__(self, width: int) -> None:
        self.model = nn.Sequential(*(nn.Linear(width, width) for _ in range(LAYERS)))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), fused=True)
        self._inputs = torch.ones(1, width)
        self.backward()
        self.optimizer.step()
        for layer in self.model:  # in all, as long as the gradients take on the link
            weight = layer.get_parameter("weight")
            weight.register_hook(lambda gradient: time.sleep(gradient.nbytes / LINK_BYTES_PER_S))

    def shard(self) -> Shard:
        return Shard({"optimizer": self.optimizer}, dict(self.model.named_parameters()))

    def backward(self) -> None:
        self.model.zero_grad(set_to_none=False)
        self.model(self._inputs).sum().backward()


@contextlib.contextmanager
def agent(plain_bytes: int = 0) -> Iterator[tuple[str, socket.socket]]:
    """Yield the address of a mirror listener, and a plain connection that acknowledges each `plain_bytes`."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(LIMIT_S)
        arguments = (str(listener.getsockname()[1]), str(plain_bytes))
        command = [sys.executable, "-m", "benchmarks.workloads.mirror_agent", *arguments]
        with subprocess.Popen(command, cwd=ROOT) as process:
            try:
                with listener.accept()[0] as plain:
                    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    yield plain.recv(256).decode(), plain
            finally:
                process.kill()


def client(address: str, *, local: bool, limited: bool = False) -> MirrorClient:
    """Return a rank's client. With `limited`, its data connections together get LINK_BYTES_PER_S."""

    def connect(node: str, on_socket: SocketCallback, rail: str | None) -> socket.socket:
        own = NODE if local else "other"
        hello = PeerHello(version=PROTOCOL_VERSION, node=own, to=rail or address, role="mirror", worker=0)
        sock = dial(hello, TOKEN, None, on_socket, LIMIT_S)
        if limited:
            sock.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, int(LINK_BYTES_PER_S / DATA_CONNECTIONS))
        return sock

    return MirrorClient(connect, lambda *_: None, print)


def timed(work: Callable[[], None]) -> tuple[float, float]:
    """Return the elapsed time and this process's CPU time."""
    began_s, began_cpu_s = time.monotonic(), time.process_time()
    work()
    return time.monotonic() - began_s, time.process_time() - began_cpu_s


def rates(shard: Shard, *, local: bool) -> dict[str, float]:
    """Send all bases of the shard in each round, as a step with full copies does."""
    contents = shard.contents()
    layout = MirrorLayout(shard, contents)
    groups = [list(layout.base_parts(group, contents)) for group in range(len(layout.groups))]
    tensors = [part.values for parts in groups for part in parts]
    size_bytes = sum(tensor.nbytes for tensor in tensors)
    copies = [torch.empty_like(tensor) for tensor in tensors]

    def copy() -> None:
        for target, tensor in zip(copies, tensors, strict=True):
            target.copy_(tensor)

    def send() -> None:
        for tensor in tensors:
            plain.sendall(memory_of(tensor))
        plain.recv(1)

    def mirror() -> None:
        uplink.publish(b"", (), {uplink.put_parts(parts) for parts in groups}, complete=True)
        if not uplink.end_step(0) or uplink.shares_memory != local:
            raise RuntimeError(f"the mirror failed or took another path: {uplink.reason}")

    with (
        agent(0 if local else size_bytes) as (address, plain),
        contextlib.closing(Uplink(client(address, local=local), LIMIT_S, lambda: False)) as uplink,
    ):
        uplink.wanted = Assignment(NODE, 0, 0)
        uplink.connect(lambda: 2 * size_bytes)
        rounds = [(*timed(copy if local else send), *timed(mirror)) for _ in range(WARM_ROUNDS + ROUNDS)]
    plain_s, plain_cpu_s, mirror_s, mirror_cpu_s = map(median, zip(*rounds[WARM_ROUNDS:], strict=True))
    name = "mirror_local" if local else "mirror_remote"
    return {
        f"{name}_ratio": plain_s / mirror_s,
        f"{name}_cpu_ratio": plain_cpu_s / mirror_cpu_s,
        f"{name}_gb_per_s": size_bytes / mirror_s / 1e9,
    }


def step_s(workload: Workload, *, during_backward: bool) -> float:
    """Return the median time of a step whose mirror is behind a limited link."""
    times_s, lineage = [], Lineage()
    with agent() as (address, _):
        mirror = ShardMirror(
            client(address, local=False, limited=True),
            workload.shard,
            CODEC,
            collectives=lambda: 0,
            on_change=lambda coverage: None,
            timeout_s=LIMIT_S,
            during_backward=during_backward,
        )
        with contextlib.closing(mirror):
            mirror.assign(NODE, 0, 0)
            for step in range(WARM_STEPS + STEPS):
                began_s = time.monotonic()
                mirror.begin_step(lineage)
                workload.backward()
                lineage = lineage.extend(Attempt(generation=0, step=step))
                if not mirror.log_update(lineage, workload.optimizer):
                    raise RuntimeError(f"the mirror failed: {mirror.coverage.reason}")
                workload.optimizer.step()
                times_s.append(time.monotonic() - began_s)
    return median(times_s[WARM_STEPS:])


def mirror_rates(*, quick: bool) -> dict[str, float]:
    """Return the figures. `early_send_ratio` is the step time relative to sending gradients at the barrier."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    torch.set_flush_denormal(True)  # the gradients of so deep a model vanish
    workload = Workload(QUICK_WIDTH if quick else WIDTH)
    return {
        "mirror_shard_gb": workload.shard().state_bytes() / 1e9,
        **rates(workload.shard(), local=True),
        **rates(workload.shard(), local=False),
        "early_send_ratio": step_s(workload, during_backward=True) / step_s(workload, during_backward=False),
    }


def main(options: Options) -> None:
    figures = mirror_rates(quick=options.quick)
    print(table(("figure", "value"), list(figures.items())))
    write_results(options, figures)


if __name__ == "__main__":
    start(main, __doc__)
