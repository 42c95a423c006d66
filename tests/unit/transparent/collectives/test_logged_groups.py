"""A logged group's timeouts and checks, and PyTorch's functions that would need its backend."""

import inspect
from datetime import timedelta
from unittest.mock import Mock

import pytest
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from keepstep.errors import UsageError
from keepstep.transparent.collectives import group_factory, groups
from keepstep.transparent.collectives.operations.calls import CallSummary


@pytest.fixture
def group():
    """The group of ranks 4 to 6 as rank 5 has it, with a timeout of a minute."""
    timeouts_s = {"key": 60.0}
    options = Mock(group_id="1", group_rank=1, store=dist.HashStore())
    table = Mock(timeouts_s=timeouts_s, timeout_s=timeouts_s.get)
    return groups.LoggedGroup(Mock(key="key", ranks=[4, 5, 6], nccl=None), options, Mock(), table)


@pytest.fixture
def patched(monkeypatch):
    """The functions that `install` would put in place of PyTorch's, by name."""
    functions = {}
    for name in ("objects", "store_patches", "register_rule"):
        monkeypatch.setattr(group_factory, name, Mock())
    for name in ("split_group", "_set_pg_timeout"):
        monkeypatch.setattr(c10d, name, inspect.unwrap(getattr(c10d, name)))
    patches = Mock(assign_everywhere=lambda original, new: functions.update({original.__name__: new}))
    monkeypatch.setattr(groups, "torch_patches", patches)
    group_factory.install()
    return functions


@pytest.mark.parametrize(
    ("timeout", "is_used"), [(None, False), (timedelta(seconds=60), False), (timedelta(seconds=61), True)]
)
def test_timeout_of_a_wait_can_only_extend_that_of_the_group(group, timeout, is_used):
    work = Mock()
    group.wait_at_least(work, timeout)
    assert work.wait.call_args.args == ((timeout,) if is_used else ())


def test_failed_wait_counts_as_late(group):
    assert group.ends_within(Mock(), timedelta(seconds=1))
    assert not group.ends_within(Mock(wait=Mock(side_effect=RuntimeError)), timedelta(seconds=1))


@pytest.mark.parametrize(
    ("peer", "tag", "error"), [(-1, 0, ValueError), (3, 0, ValueError), (0, groups.BARRIER_TAG, UsageError)]
)
def test_message_with_a_bad_peer_or_tag_is_rejected(group, peer, tag, error):
    with pytest.raises(error, match="send: "):
        group.channel_of(CallSummary("send", ([], peer, tag), nccl=False))


def test_split_makes_a_new_group_with_the_parents_current_timeout(group, patched, monkeypatch):
    monkeypatch.setattr(dist, "new_group", Mock())
    monkeypatch.setattr(dist, "get_backend", lambda parent: "nccl")
    patched["_set_pg_timeout"](timedelta(seconds=7), group)
    assert patched["split_group"](group, [[0], [1, 2]]) is dist.new_group.return_value
    call = dist.new_group.call_args
    assert call.args == ([5, 6],)
    assert (call.kwargs["timeout"], call.kwargs["backend"]) == (timedelta(seconds=7), "nccl")


def test_rank_outside_every_part_of_a_split_gets_no_group(group, patched):
    assert patched["split_group"](group, [[0, 2]]) in (None, dist.GroupMember.NON_GROUP_MEMBER)
