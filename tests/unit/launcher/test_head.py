"""The job's last line."""

from unittest.mock import Mock

import pytest

from keepstep.core.state.incident import RECOVERY_FAILED
from keepstep.core.state.launch import STEPS_UNKNOWN
from keepstep.launcher.head import summary


@pytest.mark.parametrize(
    ("is_unknown", "text"), [(True, ": 1 incident;"), (False, ": 1 incident, 0 steps lost")]
)
def test_summary_counts_lost_steps_only_if_they_are_known(is_unknown, text):
    controller = Mock(unsaved_steps=0)
    controller.incidents.all.return_value = [{"evidence": {STEPS_UNKNOWN: is_unknown}}]
    assert text in summary(controller, 1, "0" * 16, 1.0)


def test_summary_names_failed_and_inexact_recoveries():
    controller = Mock(unsaved_steps=0)
    incidents = [{"evidence": {RECOVERY_FAILED: "why"}}, {"inexact_reason": "why"}, {}]
    controller.incidents.all.return_value = incidents
    text = ": 3 incidents (1 in which the recovery failed, 1 not exact), 0 steps lost"
    assert text in summary(controller, 71, "0" * 16, 1.0)
