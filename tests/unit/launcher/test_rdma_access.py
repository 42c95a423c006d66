"""An agent's check that its workers can use RDMA, on a directory laid out like a container."""

from __future__ import annotations

import resource
from pathlib import Path

import pytest

from keepstep.launcher import rdma_access


@pytest.mark.parametrize(
    ("device", "library", "limit_bytes", "capabilities", "expected"),
    [
        ("rdma_cm", "missing.so", 8 << 20, "0", ""),
        ("uverbs0", "missing.so", resource.RLIM_INFINITY, "0", "NCCL will use TCP"),
        ("uverbs0", "libc.so.6", 8 << 20, "00000000a80425fb", "limited to 8 MiB"),
        ("uverbs0", "libc.so.6", 8 << 20, "0000000000004000", ""),
    ],
)
def test_only_an_unusable_device_gets_a_warning(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    device: str,
    library: str,
    limit_bytes: int,
    capabilities: str,
    expected: str,
) -> None:
    (tmp_path / "dev/infiniband" / device).mkdir(parents=True)
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/status").write_text(f"Name:\tpython\nCapEff:\t{capabilities}\n")
    limits, warnings = [(1 << 16, limit_bytes)], list[str]()
    monkeypatch.setattr(rdma_access, "VERBS_LIBRARY", library)
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, pair: limits.append(pair))
    rdma_access.prepare_rdma(warnings.append, tmp_path)
    assert [expected in warning for warning in warnings] == [True] * bool(expected)
    assert (limits[-1][0] == limit_bytes) == (device == "uverbs0")
