"""The time that a rank allows for NCCL's own retries."""

import pytest

from keepstep.core.timeouts import MAX_TIMEOUT_S
from keepstep.worker.session.timeouts import nccl_retries_s


@pytest.mark.parametrize(
    ("environment", "expected_s"),
    [
        ({}, 37),
        ({"NCCL_IB_TIMEOUT": "22"}, 140),
        ({"NCCL_IB_RETRY_CNT": "1"}, 12),
        ({"NCCL_IB_TIMEOUT": "0"}, MAX_TIMEOUT_S),
        ({"NCCL_IB_TIMEOUT": "9999"}, MAX_TIMEOUT_S),
        ({"NCCL_IB_TIMEOUT": "long", "NCCL_IB_RETRY_CNT": "9" * 5000}, 37),
    ],
)
def test_retries_follow_nccls_variables(environment, expected_s):
    assert round(nccl_retries_s(environment)) == expected_s
