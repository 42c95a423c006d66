"""A rebuild from a mirror fails if it is known to lack training state."""

from unittest import mock

import pytest

from keepstep.core.types import Course
from keepstep.model_aware.mirroring import rebuilding
from keepstep.model_aware.state.variables import OTHER_VARIABLES
from keepstep.worker.session.inexact import InexactReasons


@pytest.fixture
def session(monkeypatch):
    monkeypatch.setattr(rebuilding, "fail_if_wrong", mock.Mock())
    return mock.MagicMock(worker=0, inexact=InexactReasons())


def rebuilder_of(session, mirror):
    return rebuilding.ModelAwareRebuilder(session, mirror, mock.Mock(), mock.Mock(), mock.Mock())


@pytest.mark.parametrize(("uncertain", "is_wrong"), [(["meter"], True), ([OTHER_VARIABLES], False)])
def test_uncertain_value_fails_the_rebuild_unless_it_may_only_be_logged(session, uncertain, is_wrong):
    rebuilder = rebuilder_of(session, mock.Mock())
    rebuilder._find_values = lambda *_: (None, uncertain)
    rebuilder._values(None, None)
    assert session.inexact.reasons() and bool(session.inexact.wrong) == is_wrong


@pytest.mark.parametrize("peer", [Course.REBUILD, Course.RECEIVE])
def test_survivor_that_has_left_its_log_fails_a_peers_rebuild(session, peer):
    session.machine.recovery_plan.courses = {0: Course.KEEP, 1: peer}
    rebuilder_of(session, mock.Mock(inexact_reason="a write outside the optimizer")).after_vote()
    assert bool(session.inexact.wrong) == rebuilding.fail_if_wrong.called == (peer is Course.REBUILD)
