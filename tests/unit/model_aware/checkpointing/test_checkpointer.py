"""One model-aware rank saves and resumes, with a stand-in for its session and the controller."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from keepstep.checkpoint import writer
from keepstep.core.causes import RecoveryFault
from keepstep.core.types import Lineage
from keepstep.ledger import checkpoints
from keepstep.model_aware.checkpointing.checkpointer import Checkpointer
from keepstep.model_aware.state.recorder import StateRecorder, decode_record
from keepstep.model_aware.state.registry import Protected
from keepstep.system import host_memory
from keepstep.system.host_memory import HostMemory
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.worker.session.checks import Checks
from keepstep.worker.tensors.fingerprint import digests
from tests.support.checkpoints import flip_bit

STEP, LINEAGE = 2, "a" * 32


class RejectedError(Exception):
    pass


def reject(reason, *, damaged):
    raise RejectedError(f"{'damaged' if damaged else 'unfit'}: {reason}")


def state(*, width=3, dtype=torch.float32, optimizer=torch.optim.Adam, bias=True, groups=1, **more):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(2, width, 2, bias=bias), nn.BatchNorm2d(width))
    model.to(dtype=dtype, memory_format=torch.channels_last)
    model.register_buffer("cache", torch.zeros(1), persistent=False)
    parts = [model] if groups == 1 else model
    return {"model": model, "optimizer": optimizer([{"params": one.parameters()} for one in parts]), **more}


class Rank:
    def __init__(self, tmp_path, name, objects, per_rank=None):
        self.objects, self.protected, self.path = objects, Protected(), tmp_path / "step-2"
        self.protected.add(**objects)
        self.protected.add_per_rank(**per_rank or {})
        self.control = Mock(
            directory=tmp_path, to_load=self.path, timeout_s=60.0, stopping=False, reject=reject
        )
        self.control.begin.return_value = self.path.name
        self.session = SimpleNamespace(
            checkpoints=self.control,
            protected=self.protected,
            segment=WorkerSegment.create(str(tmp_path / name), 0, 1 << 20),
            machine=SimpleNamespace(step_count=STEP, lineage=Lineage(LINEAGE, STEP)),
            checks=Checks(0, Mock(), Mock()),
            log=Mock(),
            rank=0,
            world_size=1,
            warming_up=False,
            needs_recovery=False,
        )
        self.recorder = StateRecorder(self.session.segment, self.protected, 1 << 16, self.session.checks)
        self.checkpointer = Checkpointer(
            self.session, self.recorder, Mock(), Mock(), set_position=Mock(), step_start=Mock()
        )

    def train(self):
        model, optimizer = self.objects["model"], self.objects["optimizer"]
        model(torch.randn(2, 2, 3, 3)).pow(3).sum().backward()
        optimizer.step()
        model.cache = torch.randn(len(model.cache) + 1)
        return digests(self.protected.tensors())

    def save(self):
        """Returns the reported error."""
        self.recorder.write_start(STEP, LINEAGE, None, 0)
        self.checkpointer.save(None)
        self.checkpointer.wait()
        self.control.written.assert_called_once()
        error = self.control.written.call_args.kwargs["error"]
        if not error:
            facts = {"step": STEP, "lineage": LINEAGE, "world_size": 1, "mode": "model-aware", "job": "job"}
            checkpoints.commit(self.path.parent, self.path.name, **facts)
        return error


@pytest.mark.parametrize("optimizer", ["Adam", "Adagrad", "Adafactor", "ASGD", "NAdam", "SGD"])
def test_next_step_after_a_resume_is_identical(tmp_path, optimizer):
    """The gradients are never cleared, a buffer grows, and the weights are channels_last."""
    first, second = (Rank(tmp_path, name, state(optimizer=getattr(torch.optim, optimizer))) for name in "ab")
    first.train()
    first.recorder.gradients.reused = True
    assert first.save() == ""
    expected = first.train()
    assert second.checkpointer.resume()
    second.control.loaded.assert_called_once_with(STEP, LINEAGE, applied=[], ignored=[])
    assert second.train() == expected


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {"width": 4},
            r"model.0.weight is \(3, 2, 2, 2\) torch.float32 in the checkpoint, but \(4, 2, 2, 2\)",
        ),
        ({"dtype": torch.float64}, "torch.float32 in the checkpoint, but .* torch.float64 in the script"),
        ({"bias": False}, "model.0.bias is in the checkpoint, but the script has not registered it"),
        (
            {"teacher": nn.Linear(1, 1)},
            "teacher.bias is registered by the script, but is not in the checkpoint",
        ),
        ({"optimizer": torch.optim.AdamW}, "optimizer is Adam in the checkpoint, but AdamW in the script"),
        ({"groups": 2}, "optimizer has 1 parameter groups in the checkpoint, but 2"),
        ({"totals": {}}, "the object totals is registered by the script"),
        ({"per_rank": {"own": {}}}, "the per-rank object own is registered by the script"),
    ],
)
def test_other_state_is_rejected_with_the_first_difference(tmp_path, change, message):
    first = Rank(tmp_path, "a", state())
    first.train()
    first.save()
    objects = state(**change)
    second = Rank(tmp_path, "b", objects, objects.pop("per_rank", None))
    with pytest.raises(RejectedError, match=rf"^unfit: .*{message}.*checkpoint\.load"):
        second.checkpointer.resume()


def test_part_without_its_record_is_wrong_for_this_resume_only(tmp_path, monkeypatch):
    first, second = (Rank(tmp_path, name, state()) for name in "ab")
    first.save()
    monkeypatch.setattr(second.recorder, "load", lambda payload: lose_record(second.protected, payload))
    assert second.checkpointer.resume()
    second.control.reject_if_wrong.assert_called_once_with((RecoveryFault.LOST_STATE, "lost"))
    assert second.protected.inexact.wrong is None


def lose_record(protected, payload):
    protected.inexact.mark_wrong("lost")
    return decode_record(payload)


def test_corrupt_part_is_rejected_as_damaged(tmp_path):
    rank = Rank(tmp_path, "a", state())
    rank.save()
    flip_bit(rank.path / "rank-0.state")
    with pytest.raises(RejectedError, match=r"^damaged: .*rank-0\.state does not match its checksum"):
        rank.checkpointer.resume()


def test_state_that_cannot_be_saved_is_reported_without_raising(tmp_path):
    totals = {}
    rank = Rank(tmp_path, "a", state(totals=totals))
    totals["callback"] = print
    assert "totals.callback" in rank.save()


@pytest.mark.parametrize("available_bytes", [1 << 20, 1 << 40])
def test_state_is_copied_only_if_host_memory_allows(tmp_path, monkeypatch, available_bytes):
    monkeypatch.setattr(host_memory, "read_host_memory", lambda: HostMemory(available_bytes, 1 << 40))
    monkeypatch.setattr(writer, "_batches", batches := Mock(wraps=writer._batches))
    rank = Rank(tmp_path, "a", state())
    assert rank.save() == ""
    live = {tensor.data_ptr() for tensor in rank.protected.tensors().values()}
    copied = live.isdisjoint(piece.tensor.data_ptr() for piece in batches.call_args.args[0])
    assert copied == (available_bytes == 1 << 40) == (not rank.session.log.called)
