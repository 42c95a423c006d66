"""A mirror that was stopped for a stash stays stopped until every thread that stashes has given up the restart."""

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from keepstep.core.types import Generation
from keepstep.worker.session.recovery import mirror_assignment


@pytest.mark.parametrize("first_to_resume", [0, 1])
def test_announcements_are_ignored_until_both_threads_have_resumed(monkeypatch, first_to_resume):
    monkeypatch.setattr(mirror_assignment, "ShardMirror", mock.Mock())
    session = mock.MagicMock(worker=1, rank=1)
    session.machine.generation = Generation(number=3, ranks=(0, 1))
    session.directory.mirror_node.return_value = "n1"
    assignment = mirror_assignment.MirrorAssignment(session, mock.Mock())
    with ThreadPoolExecutor(1) as training, ThreadPoolExecutor(1) as recovery:
        threads = [training, recovery]
        for thread in threads:
            thread.submit(assignment.suspend, 1, 3).result()
        threads.pop(first_to_resume).submit(assignment.resume).result()
        session.on_announce()
        assignment.mirror.assign.assert_called_with("", 1, 3)
        threads.pop().submit(assignment.resume).result()
    session.on_announce()
    assignment.mirror.assign.assert_called_with("n1", 1, 3)
