"""A store error is silent only if a recovery explains it."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from keepstep.transparent.commit.snapshots import CaptureBackoff
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.session.recovery.recovery_steps import all_sources_ready

EXCHANGES = {
    "migration": lambda session: all_sources_ready(session, Mock(donors={1: 1, 2: 2}), 5),
    "backoff": lambda session: CaptureBackoff(session).may_skip(100),
}


@pytest.mark.parametrize("is_recovering", [False, True])
@pytest.mark.parametrize("exchange", EXCHANGES)
def test_store_error_is_logged_unless_a_recovery_has_begun(exchange, is_recovering):
    session = Mock(store=AgentStore("g0/"), is_changing_generation=is_recovering)
    assert not EXCHANGES[exchange](session)
    assert session.log.called != is_recovering
