"""A mirror of CUDA tensors is exact despite slow copies, and the host waits only a few times per step."""

from __future__ import annotations

import contextlib
from unittest import mock

import pytest
import torch
from torch import nn

from keepstep.wire.memory.mirror_memory import WINDOW_BYTES
from keepstep.worker.mirror.transport import bodies, mapping, uplink
from keepstep.worker.mirror.transport.client import MirrorError
from keepstep.worker.mirror.transport.reader import EntryPipeline, read_tensor
from keepstep.worker.tensors.buffers import memory_of
from keepstep.worker.tensors.device_budget import budget_of
from keepstep.worker.transfer.pinned import DeviceReader
from tests.cuda.lane import Lane
from tests.cuda.stub import control
from tests.support.mirrored_rank import Net, Optimistic, Rank, WideNet, state_of
from tests.support.mirrors import mirror_nodes, socket_traffic


def clipped(rank: Rank) -> None:
    Rank.backward(rank)
    nn.utils.clip_grad_norm_(rank.model.parameters(), 0.1)


def rebuild_every_step() -> None:
    with mirror_nodes("a") as nodes, Rank(nodes, model=lambda: Net().cuda()).start() as rank:
        rank.train(5, backward=clipped)
    assert rank.promised == [2, 3, 4, 5]


def test_rebuilds_equal_the_live_state(lane: Lane) -> None:
    lane.spawn(rebuild_every_step)


class RecentGradients(torch.optim.Optimizer):
    """Steps along the last two gradients, which it keeps in a list without copying them."""

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                state = self.state[parameter]
                state["recent"] = [*state.get("recent", [])[-1:], parameter.grad]
                parameter.sub_(sum(state["recent"]), alpha=0.01)


def rebuild_into_lent_gradients() -> None:
    for optimizer in (Optimistic, RecentGradients):
        rebuild_with(optimizer)


def rebuild_with(optimizer) -> None:
    factories = (lambda model: [optimizer(model.parameters(), {})], lambda: Net().cuda())
    with mirror_nodes("a") as nodes, Rank(nodes, *factories, resumes_script=True).start() as rank:
        rank.check_rebuilds = False
        for step in range(8):
            assert rank.train(1).mirror.flush()
            successor = rank.successor()
            successor.backward()
            successor.restore(rank.lineage, before_update=True)
            assert state_of(successor.shard()) == rank.history[step], f"step {step}"


def test_rebuild_does_not_overwrite_a_gradient_that_the_optimizer_keeps(lane: Lane) -> None:
    lane.spawn(rebuild_into_lent_gradients)


def waits_in_a_step(layers: int) -> int:
    def model() -> nn.Module:
        return nn.Sequential(*(nn.Linear(8, 8) for _ in range(layers))).cuda()

    def step() -> None:
        rank.model(inputs).sum().backward()
        nn.utils.clip_grad_norm_(rank.model.parameters(), 0.1)
        assert rank.mirror.log_update(rank.next_lineage, rank.optimizers[0])
        rank.update()
        rank.model.zero_grad()
        rank.lineage = rank.next_lineage
        rank.mirror.begin_step(rank.lineage)

    inputs = torch.ones(8, device="cuda")
    with mirror_nodes("a") as nodes, Rank(nodes, model=model).start() as rank:
        for _ in range(4):
            step()
        control.configure(copy_ms=5)
        with control.count() as counted:
            step()
        assert rank.mirror.flush()
        control.configure()
        rank.successor().restore(rank.lineage)  # raises if an entry was sent before its copy had arrived
    return counted.synchronizations


def count_waits() -> None:
    waits = waits_in_a_step(2), waits_in_a_step(12)
    assert waits == (5, 5), waits


def test_host_waits_do_not_depend_on_the_number_of_tensors(stub: Lane) -> None:
    stub.spawn(count_waits)


def train_large_shard(own: str, budget_bytes: int) -> dict[str, float]:
    """Train, check the mirror, and return which share of a step's tensor bytes took each path."""
    budget_of(torch.device("cuda", 0))._granted_bytes = budget_bytes
    with mirror_nodes("a", own=own) as nodes, Rank(nodes, model=lambda: WideNet().cuda()) as rank:
        rank.check_rebuilds = False
        assert rank.start().train(2, backward=clipped).mirror.flush(), rank.mirror.coverage
        writer = rank.mirror._uplink._writer
        before_bytes = writer.sent_bytes
        with (
            socket_traffic() as sizes,
            mock.patch.object(bodies, "checksum", wraps=bodies.checksum) as checksum,
            mock.patch.object(bodies.ctypes, "memmove", wraps=bodies.ctypes.memmove) as memmove,
        ):
            assert rank.train(1, backward=clipped).mirror.flush()
        counts = {
            "socket": sum(sizes),
            "host checksum": sum(len(call.args[0]) for call in checksum.call_args_list),
            "host copy": sum(call.args[2] for call in memmove.call_args_list),
        }
        with socket_traffic() as read_sizes:
            assert rank.rebuilt_states() == {step: rank.history[step] for step in (2, 3)}
        assert (max(read_sizes) < bodies.LARGE_BYTES) == (own == "a")
        value = max(nodes.stores["a"]._mirrors[0].values.values(), key=lambda value: value.entry.size_bytes)
        max(value.views(), key=len)[5000] ^= 1
        with rank.reader() as reader, pytest.raises(MirrorError, match="is corrupt"):
            reader.read(value.entry.key)
    writer._thread.join(60)
    shares = {path: round(count / (writer.sent_bytes - before_bytes), 2) for path, count in counts.items()}
    return {path: share for path, share in shares.items() if share} | dict.fromkeys(nodes.warnings, 1)


def take_each_path() -> None:
    control.configure(copy_ms=2)
    assert (paths := train_large_shard("a", 1 << 30)) == {}, paths
    assert (paths := train_large_shard("a", 0)) == {"host checksum": 1}, paths
    assert control.totals()["pinned_bytes"] < WINDOW_BYTES  # a closed mirror is unpinned
    assert (paths := train_large_shard("b", 1 << 30)) == {"socket": 1}, paths
    with mock.patch.object(mapping._runtime, "cudaHostRegister", return_value=2):
        *taken, warning = train_large_shard("a", 0)
    assert taken == ["host checksum", "host copy"] and "ulimit -l" in warning, (taken, warning)
    with mock.patch.object(uplink, "has_room_for_copies", return_value=False):
        *taken, warning = train_large_shard("b", 0)
    assert taken == ["socket", "host checksum"] and "host memory" in warning, (taken, warning)

    data = torch.randint(256, (21 << 20,), dtype=torch.uint8)
    chunks = DeviceReader([data.cuda()]).chunks()
    with control.count() as counted:
        first = bytes(next(chunks))
    assert counted.host_copies == 4  # three are in flight while the first is sent
    assert first + b"".join(map(bytes, chunks)) == bytes(memory_of(data))


def test_large_entries_take_the_shortest_path(stub: Lane) -> None:
    stub.spawn(take_each_path)


def read_into_gpu() -> None:
    data = torch.randint(256, (3 << 20,), dtype=torch.uint8)
    for own in ("a", "b"):
        with (
            mirror_nodes("a", own=own) as nodes,
            contextlib.closing(nodes.client().writer("a", 0, 0, 0)) as writer,
            mock.patch.object(
                EntryPipeline, "_buffer", autospec=True, side_effect=EntryPipeline._buffer
            ) as buffer,
        ):
            assert writer.wait(writer.put("key", [memory_of(data)], step=1), 60)
            target = torch.zeros_like(data, device="cuda")
            with contextlib.closing(nodes.client().lookup(0, None)[0]) as reader:
                read_tensor(reader, "key", target)
        assert torch.equal(target.cpu(), data)
        assert buffer.called == (own == "b")


def test_local_entry_reaches_the_gpu_without_a_host_buffer(lane: Lane) -> None:
    lane.spawn(read_into_gpu)
