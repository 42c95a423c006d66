"""The census and the drill decide whether a recovery is labelled bit-exact."""

import time

import psutil
import pytest

from keepstep.ledger.store import LedgerReader
from tests.transparent.harness import Call, Job, Kill, check, run_protected

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

DRILLS = ("--drill-interval", "3600")
WAIT_S = 110.0


def wait_until(condition):
    deadline_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline_s, "no drill got this far"
        time.sleep(0.1)


def await_drill_request(run_dir):
    """Wait until a drill has connected to its rank."""

    def is_waiting(process):
        try:
            return (
                "keepstep.transparent.drill" in process.cmdline()
                and process.environ().get("KEEPSTEP_RUN_DIR") == str(run_dir)
                and process.net_connections("tcp")
            )
        except psutil.Error:
            return False

    wait_until(lambda: any(map(is_waiting, psutil.process_iter())))


def await_drill_result(run_dir):
    def has_result():
        with LedgerReader(run_dir / "ledger.sqlite") as ledger:
            return any(one.kind == "note" and one.value().get("check") == "drill" for one in ledger.entries())

    wait_until(has_result)


def hold_for_drill(step):
    return Call(step, await_drill_request, pace_s=WAIT_S)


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
