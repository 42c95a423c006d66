"""Only a failure that is PyTorch's own is kept for a node's other workers."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from keepstep.worker.process import self_test


@pytest.mark.parametrize(("failure", "later"), [("No space left on device", None), ("a bug", "a bug")])
def test_self_test_is_repeated_only_after_a_storage_error(tmp_path, monkeypatch, failure, later):
    monkeypatch.setenv("KEEPSTEP_PAGE", str(tmp_path / "page"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(self_test, "_why_part_fails", Mock(side_effect=[failure, None]))
    assert [self_test._result(self_test.NCCL_PART) for _ in range(2)] == [failure, later]
