"""Jobs with dropout on CUDA devices recover bit-identically from kills and planned migrations."""

from __future__ import annotations

import pytest

from tests.cuda.lane import Lane

pytestmark = pytest.mark.timeout(300)

LAYOUTS = [
    pytest.param("--parallel ddp --norm --steps 20", 2, id="ddp"),
    pytest.param("--parallel hsdp --bf16 --symmetric --steps 20", 4, id="hsdp"),
    pytest.param("--parallel tp --steps 20", 4, id="tp"),
]


@pytest.mark.parametrize(("program", "ranks"), LAYOUTS)
def test_recovery_from_kills(lane: Lane, program: str, ranks: int) -> None:
    lane.assert_recovers(program, "rank=1,step=5,at=backward", "rank=0,step=12,at=forward", ranks=ranks)


@pytest.mark.parametrize(("program", "ranks"), LAYOUTS)
def test_planned_migration(lane: Lane, program: str, ranks: int) -> None:
    lane.assert_migrates(program, rank=1, ranks=ranks)
