"""The default store of model-aware mode, while the worker has no generation to share it with."""

from unittest.mock import Mock

import pytest

from keepstep.model_aware.collectives.store import create_default_store


@pytest.mark.parametrize(("warming_up", "shared"), [(True, Mock()), (False, None)])
def test_private_store_answers_without_ending_protection(warming_up, shared):
    session = Mock(warming_up=warming_up, store=shared, checks=Mock(disabled=False))
    store = create_default_store(session)
    store.set("key", "1")
    assert store.get("key") == b"1"
    session.disable_protection.assert_not_called()
