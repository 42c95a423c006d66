"""The chunk files of state records leave room in shared memory for the script."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.worker.backup.chunks import ChunkWriter


def test_small_shortage_is_not_rounded_to_zero(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=64 << 20, free=0))
    files = ChunkWriter(WorkerSegment.create(f"{tmp_path}/worker.page", 0))
    with pytest.raises(OSError, match="needs 20 kB more shared memory; 0 B are free"):
        files.add([SimpleNamespace(digest=b"digest", data=bytes(20_000))])
