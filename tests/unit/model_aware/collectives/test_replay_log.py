"""The replay log replays setup collectives, and single-source data from the first steps, to a replacement."""

from __future__ import annotations

import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from keepstep.errors import UsageError
from keepstep.model_aware.collectives import replay_log
from keepstep.model_aware.collectives.replay_log import ReplayLog
from keepstep.model_aware.recovery.promotion import Promotion, send_replay_log

GROUP = "0-1#0"


def broadcast_object_list(collective: Callable[[], Any]) -> Any:
    """Run `collective` under the function name by which the log recognizes an object broadcast."""
    return collective()


def record(log: ReplayLog, name: str, *outputs: torch.Tensor) -> None:
    """Record one complete collective, as a live rank does."""
    if (replayed := log.begin(GROUP, name, outputs)) is not None:
        log.keep(replayed, name, outputs)


def test_data_received_in_first_steps_is_fetched_and_replayed() -> None:
    live, output = ReplayLog(), torch.zeros(1, dtype=torch.int64)
    record(live, "recv", torch.tensor([1]))
    replayed = ReplayLog.from_bytes(live.to_bytes())
    replayed.fetch_whole = lambda: ReplayLog.from_bytes(live.to_bytes())
    live.end_setup(())
    live.whole = True
    record(live, "recv", torch.tensor([2]))
    record(live, "recv", torch.tensor([0.5]))  # an activation
    record(live, "allreduce", torch.tensor([3]))
    record(live, "broadcast", torch.tensor([4]))  # BatchNorm's counter
    broadcast_object_list(lambda: record(live, "broadcast", torch.tensor([5])))

    assert replayed.replay(GROUP, "recv", [output]) and output.item() == 1
    replayed.setup_over = True
    assert replayed.replay(GROUP, "recv", [output]) and output.item() == 2
    assert not replayed.replay(GROUP, "recv", [torch.zeros(1)]) and not replayed.replay(
        GROUP, "allreduce", [output]
    )
    for _ in range(3):  # a migration target warms up for more than two steps
        output.zero_()
        assert not replayed.replay(GROUP, "broadcast", [output])
        assert (
            broadcast_object_list(lambda: replayed.replay(GROUP, "broadcast", [output]))
            and output.item() == 5
        )


def test_setup_reductions_are_replayed_in_start_order() -> None:
    live, output = ReplayLog(), torch.zeros(2)
    first, second = torch.tensor([0.5, 1.5]), torch.tensor([2.5, 3.5])
    places = [live.begin(GROUP, "allreduce", [one]) for one in (first, second)]
    for place, one in reversed([*zip(places, (first, second), strict=True)]):  # asynchronous ones
        assert place is not None
        live.keep(place, "allreduce", [one])
    first.div_(2)  # the script does this again on the replacement
    replayed = ReplayLog.from_bytes(live.to_bytes())
    assert replayed.replay(GROUP, "allreduce", [output]) and output.tolist() == [0.5, 1.5]
    assert replayed.replay(GROUP, "allreduce", [output]) and output.tolist() == [2.5, 3.5]


@pytest.mark.slow
def test_large_floats_are_omitted_and_smallest_are_kept_first() -> None:
    live = ReplayLog()
    weights, table, mean = torch.randn(100_000), torch.randn(100_000), torch.tensor(0.25)
    bias = torch.randn(replay_log.MAX_FLOATS_BYTES // 4)
    record(live, "broadcast", weights)
    record(live, "broadcast", table)
    record(live, "broadcast", torch.randn(100_000))  # a wrapper's temporary, already freed
    for _ in range(replay_log.MAX_ALL_FLOATS_BYTES // bias.nbytes + 10):
        record(live, "broadcast", bias)
    record(live, "allreduce", mean)
    [warning] = live.end_setup({replay_log.storage_key(weights), replay_log.storage_key(bias)})
    assert "400000 bytes" in warning and "(broadcast) is not protected" in warning
    data = live.to_bytes()
    assert len(data) <= replay_log.MAX_ALL_FLOATS_BYTES
    replayed, output = ReplayLog.from_bytes(data), torch.zeros(())
    assert not replayed.replay(GROUP, "broadcast", [weights])
    assert replayed.replay(GROUP, "allreduce", [output]) and output == mean


def test_small_floats_beyond_the_total_limit_are_reported() -> None:
    live = ReplayLog()
    count = replay_log.MAX_ALL_FLOATS_BYTES // replay_log.MAX_FLOATS_BYTES
    tables = [torch.ones(replay_log.MAX_FLOATS_BYTES // 4) for _ in range(count + 2)]
    for table in tables:
        record(live, "broadcast", table)
    record(live, "broadcast", tables[0].clone())  # already freed
    warnings = live.end_setup(())
    assert warnings == [replay_log.NOT_KEPT.format(size=replay_log.MAX_FLOATS_BYTES, name="broadcast")] * 2
    replayed = ReplayLog.from_bytes(live.to_bytes())
    assert [replayed.replay(GROUP, "broadcast", [table]) for table in tables] == [True] * count + [False] * 2


@pytest.mark.parametrize("size", [replay_log.MAX_LOG_BYTES + 1000, replay_log.MAX_PLAIN_BYTES + 1000])
def test_oversized_replay_log_is_rejected(size: int) -> None:
    live = ReplayLog()
    noise = random.Random(1).randbytes(size) if size < replay_log.MAX_PLAIN_BYTES else bytes(size)
    record(live, "broadcast", torch.frombuffer(bytearray(noise), dtype=torch.uint8))
    with pytest.raises(UsageError, match="Let every rank read or compute large data itself"):
        live.to_bytes()


class Groups(list[Any]):
    replay_log = ReplayLog()


class Session(SimpleNamespace):
    """A fake session with one parameter. `terminate` raises SystemExit with the reason."""

    def __init__(self, parameter: str, **more: Any) -> None:
        protected = SimpleNamespace(parameters=lambda: {parameter: None}, whole_tensors=dict)
        super().__init__(protected=protected, groups=Groups(), worker=0, warming_up=False, **more)

    def terminate(self, reason: str) -> None:
        raise SystemExit(reason)


def test_hot_spare_cannot_become_another_pipeline_stage() -> None:
    sent: list[Any] = []
    send_replay_log(Session("blocks.2.weight", rank=1, link=SimpleNamespace(send=sent.append)))  # type: ignore[arg-type]
    link = SimpleNamespace(
        fetch=lambda what, rank, lineage: sent[0], welcome=SimpleNamespace(timeouts={"setup": 1})
    )
    spare, reranker = (
        Session("blocks.0.weight", link=link, world_size=2),
        SimpleNamespace(samplers=[], check=max, apply=max),
    )
    with pytest.raises(SystemExit, match="not the stages of a pipeline"):
        Promotion(spare, 0, None, symmetric=True)._change_rank(reranker, 1)  # type: ignore[arg-type]
