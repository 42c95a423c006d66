"""The replay log replays setup collectives, and single-source data from the first steps, to a replacement."""

from __future__ import annotations

import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from keepstep.errors import UsageError
from keepstep.trainer.distributed import replay_log as journals
from keepstep.trainer.distributed.replay_log import Journal
from keepstep.trainer.recovery.promotion import Promotion, tell_journal

GROUP = "0-1#0"


def broadcast_object_list(collective: Callable[[], Any]) -> Any:
    """Run `collective` under the function name by which the log recognizes an object broadcast."""
    return collective()


def hear(journal: Journal, name: str, *brought: torch.Tensor) -> None:
    """Record one complete collective, as a live rank does."""
    if (told := journal.begin(GROUP, name, brought)) is not None:
        journal.keep(told, name, brought)


def test_data_received_in_first_steps_is_fetched_and_replayed() -> None:
    live, heard = Journal(), torch.zeros(1, dtype=torch.int64)
    hear(live, "recv", torch.tensor([1]))
    told = Journal.from_bytes(live.to_bytes())
    told.fetch_whole = lambda: Journal.from_bytes(live.to_bytes())
    live.end_setup(())
    live.whole = True
    hear(live, "recv", torch.tensor([2]))
    hear(live, "recv", torch.tensor([0.5]))  # an activation
    hear(live, "allreduce", torch.tensor([3]))
    hear(live, "broadcast", torch.tensor([4]))  # BatchNorm's counter
    broadcast_object_list(lambda: hear(live, "broadcast", torch.tensor([5])))

    assert told.replay(GROUP, "recv", [heard]) and heard.item() == 1
    told.setup_over = True
    assert told.replay(GROUP, "recv", [heard]) and heard.item() == 2
    assert not told.replay(GROUP, "recv", [torch.zeros(1)]) and not told.replay(GROUP, "allreduce", [heard])
    for _ in range(3):  # a migration target warms up for more than two steps
        heard.zero_()
        assert not told.replay(GROUP, "broadcast", [heard])
        assert broadcast_object_list(lambda: told.replay(GROUP, "broadcast", [heard])) and heard.item() == 5


def test_setup_reductions_are_replayed_in_start_order() -> None:
    live, heard = Journal(), torch.zeros(2)
    first, second = torch.tensor([0.5, 1.5]), torch.tensor([2.5, 3.5])
    places = [live.begin(GROUP, "allreduce", [one]) for one in (first, second)]
    for place, one in reversed([*zip(places, (first, second), strict=True)]):  # asynchronous ones
        assert place is not None
        live.keep(place, "allreduce", [one])
    first.div_(2)  # the script does this again on the replacement
    told = Journal.from_bytes(live.to_bytes())
    assert told.replay(GROUP, "allreduce", [heard]) and heard.tolist() == [0.5, 1.5]
    assert told.replay(GROUP, "allreduce", [heard]) and heard.tolist() == [2.5, 3.5]


def test_large_floats_are_omitted_and_smallest_are_kept_first() -> None:
    live = Journal()
    weights, table, mean = torch.randn(100_000), torch.randn(100_000), torch.tensor(0.25)
    bias = torch.randn(journals.MAX_FLOATS_BYTES // 4)
    hear(live, "broadcast", weights)
    hear(live, "broadcast", table)
    hear(live, "broadcast", torch.randn(100_000))  # a wrapper's temporary, already freed
    for _ in range(journals.MAX_ALL_FLOATS_BYTES // bias.nbytes + 10):
        hear(live, "broadcast", bias)
    hear(live, "allreduce", mean)
    [said] = live.end_setup({journals.storage_key(weights)})
    assert "400000 bytes" in said and "(broadcast) is not protected" in said
    data = live.to_bytes()
    assert len(data) <= journals.MAX_ALL_FLOATS_BYTES
    told, heard = Journal.from_bytes(data), torch.zeros(())
    assert not told.replay(GROUP, "broadcast", [weights])
    assert told.replay(GROUP, "allreduce", [heard]) and heard == mean


@pytest.mark.parametrize("size", [journals.MAX_JOURNAL_BYTES + 1000, journals.MAX_PLAIN_BYTES + 1000])
def test_oversized_replay_log_is_rejected(size: int) -> None:
    live = Journal()
    noise = random.Random(1).randbytes(size) if size < journals.MAX_PLAIN_BYTES else bytes(size)
    hear(live, "broadcast", torch.frombuffer(bytearray(noise), dtype=torch.uint8))
    with pytest.raises(UsageError, match="Let every rank read or compute large data itself"):
        live.to_bytes()


class Groups(list[Any]):
    journal = Journal()


class Session(SimpleNamespace):
    """A fake session with one parameter. `leave` raises SystemExit with the reason."""

    def __init__(self, parameter: str, **more: Any) -> None:
        protected = SimpleNamespace(parameters=lambda: {parameter: None}, whole_tensors=dict)
        super().__init__(protected=protected, groups=Groups(), worker=0, rehearsing=False, **more)

    def leave(self, reason: str) -> None:
        raise SystemExit(reason)


def test_hot_spare_cannot_become_another_pipeline_stage() -> None:
    sent: list[Any] = []
    tell_journal(Session("blocks.2.weight", rank=1, link=SimpleNamespace(send=sent.append)))  # type: ignore[arg-type]
    link = SimpleNamespace(
        fetch=lambda what, rank, lineage: sent[0], welcome=SimpleNamespace(timeouts={"setup": 1})
    )
    spare, reranker = (
        Session("blocks.0.weight", link=link, world_size=2),
        SimpleNamespace(samplers=[], check=max, apply=max),
    )
    with pytest.raises(SystemExit, match="not the stages of a pipeline"):
        Promotion(spare, 0, None, symmetric=True)._change_rank(reranker, 1)  # type: ignore[arg-type]
