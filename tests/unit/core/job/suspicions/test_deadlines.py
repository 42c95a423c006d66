"""When the controller looks at a pending replacement again if no event arrives."""

import pytest

from keepstep.core.job.suspicions.confirmation import ANSWER_TIMEOUT_S, EVIDENCE_S, confirmation_deadline_s
from keepstep.core.state.suspicions import Confirmation, PendingReplacement


@pytest.mark.parametrize(
    ("stage", "now_s", "deadline_s"),
    [
        pytest.param(Confirmation.COMMIT, 0.1, 0.1, id="as soon as the note is committed"),
        pytest.param(Confirmation.INTERRUPTS, 0.1, ANSWER_TIMEOUT_S, id="unanswered interrupts"),
        pytest.param(Confirmation.EVIDENCE_AFTER_COMMIT, 0.1, EVIDENCE_S, id="next sample"),
        pytest.param(Confirmation.EVIDENCE_AFTER_COMMIT, EVIDENCE_S, 2 * EVIDENCE_S, id="late probes"),
    ],
)
def test_deadline_follows_the_stage(stage, now_s, deadline_s):
    pending = PendingReplacement(
        suspects=[], published=5, follows_failure=False, stage=stage, stage_since_s=0.0
    )
    assert confirmation_deadline_s(pending, now_s) == deadline_s
