"""The limits that workers report are shown once, and outlive the controller."""

from keepstep.core.actions import Log
from keepstep.core.events import LimitsNoticed
from keepstep.core.job.protection.notices import MAX_NOTICES
from tests.unit.core.harness import of
from tests.unit.core.transparent_job import after_controller_restart, training


def test_notice_of_several_ranks_is_logged_once_and_outlives_the_controller():
    job = training()
    assert len(of(Log, job.send(LimitsNoticed(worker=0, notices=("a limit",))))) == 1
    job = after_controller_restart(job)
    assert not of(Log, job.send(LimitsNoticed(worker=1, notices=("a limit",))))
    assert job.machine.snapshot()["notices"] == ["a limit"]


def test_notices_beyond_the_limit_are_announced():
    job = training()
    job.send(LimitsNoticed(worker=0, notices=tuple(map(str, range(2 * MAX_NOTICES)))))
    *shown, last = job.machine.snapshot()["notices"]
    assert len(shown) == MAX_NOTICES and "the others are not shown" in last
