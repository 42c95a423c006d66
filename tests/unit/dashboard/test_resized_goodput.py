"""The goodput of an unmodified script whose steps are numbered from 0 again after a resize."""

import numpy as np
import pytest

from keepstep.dashboard.stats import stats_of_rows
from keepstep.dashboard.step_rows import STEP_ROW
from tests.support.run_stats import step_row


def test_only_the_restart_and_the_lost_steps_count_as_lost_time():
    rows = [step_row(step, 0, step, None) for step in range(100)]
    rows += [step_row(step, 1, 110 + step, None) for step in range(91)]
    times = {"time_s": 100, "opened_s": 100, "first_evidence_s": 100, "closed_s": 110}
    shrink = {
        "number": 1,
        "evidence": {"resize": {"step": 100}},
        "steps_lost": 10,
        "generations": [1],
        **times,
    }
    stats = stats_of_rows({}, [shrink], [np.array(rows, STEP_ROW)], 200)
    assert stats.goodput == pytest.approx(0.9)
