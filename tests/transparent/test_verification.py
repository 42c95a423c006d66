"""The census and the drill decide whether a recovery is labelled bit-exact."""

import pytest

from tests.transparent.harness import Call, Job, Kill, check, run_protected
from tests.transparent.harness.drills import DRILLS, await_drill_result, hold_for_drill

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]


def test_library_state_is_adopted_and_recoveries_are_verified_after_a_drill(tmp_path):
    plan = [
        hold_for_drill(6),
        Kill(ranks=(0,)),
        hold_for_drill(12),
        Call(13, await_drill_result, pace_s=0.5),
        Kill(ranks=(1,)),
    ]
    outcome = check(tmp_path, Job("library_state.py", options=DRILLS), plan)

    during_drill, after_drill = outcome.incidents
    assert not during_drill["bit_exact"]
    assert "no drill has passed yet" in during_drill["unverified"]
    assert after_drill["bit_exact"], outcome.describe()


def test_native_state_fails_the_drill_and_training_continues(tmp_path):
    plan = [hold_for_drill(3), Call(4, await_drill_result, pace_s=0.5), Kill()]
    outcome = run_protected(tmp_path, Job("library_state.py", ["native"], options=DRILLS), plan)

    assert outcome.exit_code == 0, outcome.describe()
    (incident,) = outcome.incidents
    assert not incident["bit_exact"]
    assert "it computed other inputs for" in incident["unverified"]
