"""NaN weights on a GPU are found without a wait on the host."""

from types import SimpleNamespace

import pytest
import torch

from keepstep.core.events import NanFound
from keepstep.core.worker.settings import WorkerSettings
from keepstep.ledger.checkpoints import list_checkpoints
from keepstep.worker.session.watchers.nan_watch import NanWatch
from tests.cuda.stub import control
from tests.integration.checkpoints.test_nan_weights import SCRIPT, reported_ranges


@pytest.mark.parametrize("mode", ["transparent", "model-aware"])
def test_nan_in_shards_is_reported_and_marks_checkpoints(lane, tmp_path, mode):
    options = ["--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every", "4steps"]
    job = lane.run([SCRIPT, mode, "fsdp", "12", "paced"], options=options)
    assert reported_ranges(job) == [(8, 16)]
    marks = {(entry.step > 12, entry.has_nan) for entry in list_checkpoints(tmp_path / "saved")}
    assert marks == {(False, False), (True, True)}


def watch_many_weights():
    dtypes = [torch.float16, torch.bfloat16, torch.float32] * 30
    weights = [torch.tensor([6e4, torch.inf, -torch.inf], dtype=dtype).cuda() for dtype in dtypes]
    sent = []
    link = SimpleNamespace(welcome=WorkerSettings(), send=sent.append)
    watch = NanWatch(SimpleNamespace(worker=0, link=link, log=sent.append), lambda: weights)
    for step in range(1, 80):
        if step == 30:
            weights[-1][0] = torch.nan
        with control.count() as counters:
            watch.start(step)
            watch.collect()
        assert not counters.synchronizations and not counters.host_waits, counters
        assert bool(counters.kernels) == (step in (1, 2, 4, 8, 16, 25, 50)), (step, counters)
        torch.cuda.synchronize()
    assert sent == [NanFound(worker=0, step=50, clean_step=25)], sent


def test_check_never_synchronizes(stub):
    stub.spawn(watch_many_weights)
