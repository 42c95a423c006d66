"""A stuck NCCL collective is retried, unless it waits for the GPU or a retry would restart its ranks."""

from __future__ import annotations

import pytest

from tests.cuda.lane import Lane
from tests.integration.recovery.test_stalled_network import PROMPT_RETRIES, SCRIPT, assert_retried

pytestmark = pytest.mark.timeout(300)


@pytest.mark.parametrize(
    ("mode", "harmless"),
    [("transparent", "direct:7 slow:7"), ("model-aware", "busy-before:7"), ("model-aware", "busy-after:7")],
)
def test_only_a_stuck_collective_is_retried(stub: Lane, mode: str, harmless: str) -> None:
    stalls = {"TEST_STALLS": f"{harmless} backward:10"}
    job = stub.assert_recovers([SCRIPT, mode, "cuda"], spares=0, options=PROMPT_RETRIES, env=stalls)
    assert_retried(job.ledger("incident_closed"), "all_reduce")


def test_overwritten_bucket_prevents_a_retry(stub: Lane) -> None:
    job = stub.run(
        [SCRIPT, "transparent", "cuda"], options=PROMPT_RETRIES, env={"TEST_STALLS": "overwritten:7 slow:7"}
    )
    assert job.status == 0 and not job.ledger("incident_closed"), job.output


def test_slow_network_causes_one_retry(stub: Lane) -> None:
    stalls = {"TEST_STALLS": "slow:7 slow:8 slow:9"}
    job = stub.assert_recovers(
        [SCRIPT, "transparent", "cuda"], spares=0, options=PROMPT_RETRIES, env=stalls, timeout_s=200
    )
    assert_retried(job.ledger("incident_closed"), "gather")
