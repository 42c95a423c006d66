"""Steps of a plan that wait for a drill."""

import time

import psutil

from keepstep.ledger.store import LedgerReader
from tests.transparent.harness.plan import Call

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
