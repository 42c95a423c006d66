"""`--on-nan retry` on GPUs: the retry is exact, and the check neither waits nor copies the gradients."""

import pytest
import torch

from keepstep.transparent.step_retry import check_gradients
from tests.cuda.stub import control
from tests.transparent.test_nan_retry import LAYOUTS, job_of, retried
from tests.unit.transparent.test_nan_retry import optimizer_with

pytestmark = pytest.mark.timeout(400)


@LAYOUTS
@pytest.mark.usefixtures("baselines")
def test_passing_nan_costs_no_step(tmp_path, layout):
    [incident] = retried(tmp_path, job_of(tmp_path, layout, faults=["rank=1,step=6,kind=nan"]))
    assert "only the loss of rank 1" in incident["reason"] and "did not recur" in incident["reason"]


def check_large_gradients():
    for dtype in (torch.float16, torch.bfloat16, torch.float32):
        for value, overflows, expected in (
            (0, 0, False),
            (torch.nan, 0, True),
            (-torch.inf, 0, True),
            (torch.nan, 1, False),
        ):
            gradient = torch.full((1 << 18,), torch.finfo(dtype).max, dtype=dtype)
            gradient[1000] = value
            optimizer = optimizer_with(gradient.cuda(), found_inf=torch.tensor(float(overflows)).cuda())
            torch.cuda.reset_peak_memory_stats()
            held_bytes = torch.cuda.memory_allocated()
            with control.count() as started:
                check = check_gradients(optimizer, 0)
            torch.cuda.synchronize()  # the commit point's own wait
            with control.count() as ended:
                check.poll(wait=True)
            assert check.found_nan == expected, (dtype, value, overflows)
            for counters in (started, ended):
                assert not counters.synchronizations and not counters.host_waits, counters
            assert torch.cuda.max_memory_allocated() - held_bytes < gradient.nbytes // 32


def test_check_needs_no_wait_and_no_copy(stub):
    stub.spawn(check_large_gradients)
