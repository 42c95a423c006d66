"""The guard around Keepstep's setup of a process group, in either mode. See `keepstep.core.job.launch.fallback`."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from keepstep import clock
from keepstep.core.events import SelfCheckFailed
from keepstep.core.failure_reports import STARTUP
from keepstep.errors import UsageError
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.process.errors import error_classifier
from keepstep.worker.process.errors.error_origin import describe_setup_failure, mark_internal
from keepstep.worker.session.session import RESTART_TIMEOUT_S, Session


@contextlib.contextmanager
def group_setup(
    session: Session, is_ours: Callable[[Exception], bool] = lambda error: True
) -> Iterator[None]:
    """Have all ranks restart without protection if the block fails before the job's first step.

    The calling thread then waits until the controller ends this worker. Later, and in a warm-up, the error is
    raised, and counts as Keepstep's. Lost peers, hardware errors and usage errors pass through.

    Args:
        is_ours: Returns False for an error that the script would also get under torchrun.
    """
    try:
        yield
    except UsageError:
        raise
    except Exception as error:
        groups = session.groups
        if groups.failed or groups.aborted or error_classifier.is_hardware(error) or not is_ours(error):
            raise
        mark_internal(error)
        if not session.warming_up and session.rank is not None and session.segment.step == 0:
            reason = describe_setup_failure(error)
            session.link.deliver(SelfCheckFailed(worker=session.worker, check=STARTUP, reason=reason))
            session.segment.enter(Phase.WAITING)
            clock.sleep(RESTART_TIMEOUT_S)
        raise
