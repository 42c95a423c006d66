"""Tests for skipping or failing on missing system packages."""

from pathlib import Path

import pytest

from tests.support.disks import tiny_disk
from tests.support.needs import needs, skip_or_fail


def test_missing_package_fails_only_if_required(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEEPSTEP_TEST_NEEDS", "iproute2 nftables")
    with pytest.raises(pytest.fail.Exception, match="no `nft` here; but KEEPSTEP_TEST_NEEDS names nftables"):
        skip_or_fail("nftables", "no `nft` here")
    with pytest.raises(pytest.skip.Exception, match="no Chromium"):
        skip_or_fail("chromium", "no Chromium")
    assert needs("iproute2", None, "no ip").args == (False,)
    assert needs("chromium", None, "no Chromium").args == (True,)
    assert needs("chromium", "/usr/bin/chromium", "no Chromium").args == (False,)


def test_tiny_disk_fails_only_if_mount_is_required(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", "")  # nothing mounts
    monkeypatch.setenv("KEEPSTEP_TEST_NEEDS", "mount")
    with pytest.raises(pytest.fail.Exception, match="cannot mount"), tiny_disk(tmp_path / "required", "64k"):
        pass
    monkeypatch.delenv("KEEPSTEP_TEST_NEEDS")
    with pytest.raises(pytest.skip.Exception, match="cannot mount"), tiny_disk(tmp_path / "optional", "64k"):
        pass
