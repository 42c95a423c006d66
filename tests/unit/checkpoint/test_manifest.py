"""The manifest survives reformatting, and any change of its values is detected."""

import dataclasses
import json

import pytest

from keepstep.checkpoint import manifest as manifests
from keepstep.checkpoint.manifest import (
    CheckpointManifest,
    DamagedError,
    FileSum,
    IncompatibleError,
    read_manifest,
)

MANIFEST = CheckpointManifest(
    120, "ab12", 2, "model-aware", "2.13.0", {"rank-0.json": FileSum(10, "0" * 64)}, "jöb", 3
)


def read(tmp_path, data):
    (tmp_path / "manifest.json").write_bytes(data)
    return read_manifest(tmp_path)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_reformatted_manifest_is_equal(tmp_path, encoding):
    text = json.dumps(json.loads(MANIFEST.encode()), sort_keys=True, indent=4, ensure_ascii=False)
    assert read(tmp_path, text.replace("\n", "\r\n").encode(encoding)) == MANIFEST


@pytest.mark.slow
def test_no_flipped_bit_or_truncation_changes_a_value(tmp_path):
    data = MANIFEST.encode()
    for at in range(len(data) - 1):
        for changed in (data[:at], data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :]):
            with pytest.raises((DamagedError, IncompatibleError)):
                read(tmp_path, changed)


def test_newer_format_asks_for_an_upgrade(tmp_path):
    with pytest.raises(
        IncompatibleError, match=r"format 2, but this release reads formats up to 1\. Upgrade"
    ):
        read(tmp_path, b'{"keepstep_checkpoint": 2, "everything else": "has changed"}')


@pytest.mark.parametrize(
    "change",
    [{"step": -1}, {"step": "120"}, {"world_size": True}, {"files": {"../secret": FileSum(1, "0" * 64)}}],
)
def test_invalid_value_is_rejected_despite_a_matching_checksum(tmp_path, change):
    with pytest.raises(DamagedError, match="invalid"):
        read(tmp_path, dataclasses.replace(MANIFEST, **change).encode())


def test_oversized_manifest_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr(manifests, "MAX_MANIFEST_BYTES", 100)
    with pytest.raises(DamagedError, match="larger than the limit"):
        read(tmp_path, MANIFEST.encode())
