"""A simulated worker follows the controller's interrupts. Otherwise the simulator would not test their effects."""

from unittest.mock import Mock

import pytest

from keepstep.core.worker.events import CollectiveFailed
from keepstep.core.worker.phase import WorkerPhase
from keepstep.sim.cluster.virtual_worker import VirtualWorker


def worker_in(phase):
    worker = VirtualWorker(Mock(), Mock(worker=0, phase=phase, masked=False), "node", 0)
    worker.communicator = Mock(waiting={0: "gate"})
    worker.handle = Mock()
    return worker


def test_interrupt_fails_the_running_collective():
    worker = worker_in(WorkerPhase.RUN)
    token = worker.token
    worker.interrupt_step()
    assert not worker.communicator.waiting
    worker.saw_failure(worker.communicator, token)  # a callback from before the interrupt
    assert [type(call.args[0]) for call in worker.handle.call_args_list] == [CollectiveFailed]


@pytest.mark.parametrize(
    ("phase", "attributes"),
    [
        (WorkerPhase.ABORTING, {}),
        (WorkerPhase.WAIT, {}),
        (WorkerPhase.RUN, {"finished": True}),
        (WorkerPhase.IDLE, {"communicator": None}),
    ],
)
def test_worker_without_a_running_step_ignores_an_interrupt(phase, attributes):
    worker = worker_in(phase)
    vars(worker).update(attributes)
    worker.interrupt_step()
    worker.handle.assert_not_called()
