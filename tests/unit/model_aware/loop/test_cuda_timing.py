"""Device events separate compute time from waits although the host runs ahead. Uses a fake GPU."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from unittest.mock import MagicMock, Mock

import pytest
import torch

from keepstep.model_aware.loop import cuda_timing
from keepstep.model_aware.loop.cuda_timing import DeviceWaitTimer
from keepstep.model_aware.loop.loop import Loop
from keepstep.worker.session.progress import LoopProgress
from tests.unit.worker.fake_gpu import Event, Gpu

STEP_S = 0.100  # the step time, set by the slowest rank


class Rank:
    """One rank's host and GPU. Every wait of the host goes through `until`."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.generation = 0
        self.gpu = Gpu(lambda: self.now_s)
        self.waits = DeviceWaitTimer(self.gpu, lambda: self.generation)
        self.until: Callable[[float], None] = self.waits.around(self._wait_until)
        self.reported_s: list[float] = []
        self.commit()

    def _wait_until(self, moment_s: float) -> None:
        self.now_s = max(self.now_s, moment_s)

    def commit(self) -> None:
        self.reported_s.append(self.waits.take(12345) / 1e9)

    def own_s(self) -> float:
        """End the current step and return its compute time, which is reported when the next step ends."""
        self.commit()
        self.now_s = self.gpu.busy_until_s
        self.gpu.compute(1.0)
        self.commit()
        return self.reported_s[-1]

    def train_with_ddp(self, backward_s: float) -> None:
        """Run a step with two buckets. The stream waits for the slowest rank, and the host at the barrier."""
        began_s = self.now_s
        for _ in range(2):
            self.gpu.compute(backward_s / 2)
            self.waits.handed_ns = 1
        self.gpu.wait_until(began_s + STEP_S)
        self.until(began_s + STEP_S)
        self.until(began_s + STEP_S + 0.002)
        self.gpu.compute(0.005)  # the update: the host does not wait for it
        self.commit()


@pytest.mark.parametrize("backward_s", [0.040, 0.099])
def test_compute_time_differs_between_ranks_with_equal_step_time(backward_s: float) -> None:
    rank = Rank()
    for _ in range(4):
        rank.train_with_ddp(backward_s)
    # The latest update is still running when the host ends the step, so it is reported one step later.
    assert rank.reported_s[:2] == [0.0, 0.0]
    assert rank.reported_s[2:] == pytest.approx([backward_s + 0.005] * 3)


def test_overlapped_communication_is_not_a_wait() -> None:
    """As in FSDP2, the host waits for the next layer's weights while the stream computes the previous one."""
    rank = Rank()
    rank.gpu.compute(0.050)
    rank.until(0.030)  # gathered long before they are needed
    rank.gpu.compute(0.020)
    rank.until(0.090)  # and these 0.02 s too late
    rank.gpu.compute(0.010)
    assert rank.own_s() == pytest.approx(0.080)


def test_waits_are_counted_per_micro_batch() -> None:
    rank = Rank()
    for number in (1, 2, 3):
        rank.gpu.compute(0.010)
        rank.waits.handed_ns = 1
        rank.gpu.wait_until(number * 0.030)
        rank.waits.end(0)  # the block's end
        rank.waits.end(0)
    rank.gpu.compute(0.010)
    rank.until(0.200)
    assert rank.own_s() == pytest.approx(0.040)


def test_nested_wait_counts_once() -> None:
    rank = Rank()
    rank.gpu.compute(0.010)
    rank.waits.around(lambda: (rank.until(0.030), rank.until(0.050)))()
    assert rank.own_s() == pytest.approx(0.010)


def test_step_with_recovery_is_discarded() -> None:
    rank = Rank()
    for _ in range(3):
        rank.train_with_ddp(0.040)
    rank.generation = 1
    rank.gpu.compute(5.0)
    rank.now_s = 20.0
    rank.commit()
    rank.train_with_ddp(0.060)
    rank.train_with_ddp(0.060)
    assert rank.reported_s[3:] == pytest.approx([0.045, 0.045, 0.045, 0.065])


def test_failed_wait_is_still_recorded() -> None:
    rank = Rank()

    def fail() -> None:
        rank.now_s += 0.050
        raise RuntimeError("a peer is gone")

    with pytest.raises(RuntimeError, match="gone"):
        rank.waits.around(fail)()
    rank.gpu.compute(0.010)
    rank.until(0.100)
    assert rank.own_s() == pytest.approx(0.010)


def test_no_events_are_recorded_during_graph_capture() -> None:
    rank = Rank()
    rank.gpu.capturing = True
    rank.waits.handed_ns = 1
    rank.until(0.010)
    rank.waits.end(0)
    assert rank.gpu.events == 1


def test_events_are_reused_and_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cuda_timing, "MAX_WAITS", 10)
    rank = Rank()
    made = []
    for _ in range(20):
        for _ in range(100):
            rank.until(rank.now_s + 0.001)
        rank.commit()
        made.append(rank.gpu.events)
    assert made[0] <= 22 and len(set(made[2:])) == 1
    stuck = Rank()
    stuck.gpu.compute(1e6)  # a GPU that hangs
    for _ in range(100):
        stuck.until(stuck.now_s + 0.001)
        stuck.commit()
    assert len(stuck.waits._unread) == cuda_timing.MAX_UNREAD_STEPS and stuck.reported_s[-1] == 0


def test_loop_on_gpu_uses_device_timing(monkeypatch: pytest.MonkeyPatch) -> None:
    rank = Rank()
    for name in ("Event", "current_stream", "is_current_stream_capturing"):
        monkeypatch.setattr(torch.cuda, name, getattr(rank.gpu, name))
    session = MagicMock(device_type="cuda", generation_number=0)
    session.machine.step_count = 10
    loop = Loop(
        session,
        Mock(),
        progress=LoopProgress(),
        faults=Mock(),
        migration_source=Mock(),
        cursor=None,
        until=None,
        become_rank=Mock(),
        on_promoted=Mock(),
    )
    loop.barrier.hook.handle.remove()
    for _ in range(4):
        rank.gpu.compute(0.030)
        loop._commit()
        rank.now_s = rank.gpu.busy_until_s
    assert [call.args[1] for call in session.segment.count_step.call_args_list] == [0, 30_000_000, 30_000_000]


@pytest.mark.parametrize("name", ["record", "query", "elapsed_time"])
def test_fake_event_signatures_match_torch(name: str) -> None:
    """The classes exist without a GPU. Their behavior is not tested."""
    ours, theirs = (inspect.signature(getattr(kind, name)).parameters for kind in (Event, torch.cuda.Event))
    assert list(ours) == list(theirs)


def test_torch_cuda_provides_required_api() -> None:
    assert "enable_timing" in inspect.signature(torch.cuda.Event.__new__).parameters
    inspect.signature(torch.cuda.current_stream).bind()
    inspect.signature(torch.cuda.is_current_stream_capturing).bind()
