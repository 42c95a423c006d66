"""`keepstep status` warns when a failure would not be recovered, and names the ranks."""

from __future__ import annotations

from typing import Any

import pytest

from keepstep.client.views.status import progress_line, protection_line


def status(mode: str = "run", **overrides: Any) -> dict[str, Any]:
    protection = {"on": True, "reason": "", "ranks": [], **overrides}
    return {
        "mode": mode,
        "state": "running",
        "step": 4,
        "generation": 0,
        "waiting_for": None,
        "workers": [],
        "protection": protection,
    }


@pytest.mark.parametrize(
    ("job_status", "expected"),
    [
        (status(), ""),
        (status("observe", on=False, reason="mode observe"), "observe mode: failures are detected and reported"),
        (status(on=False, reason="replicas differ"), "protection off: replicas differ"),
        (status(on=False, reason="full", ranks=[3]), "protection off for rank 3: full"),
        (status(on=False, reason="full", ranks=list(range(20))), "protection off for rank 0, 1, 2, 3, 4, 5, 6, 7, ...: full"),
        ({**status(), "protection": None}, ""),
    ],
)  # fmt: skip
def test_protection_line_gives_reason_and_ranks(job_status: dict[str, Any], expected: str) -> None:
    line = protection_line(job_status)
    assert line.startswith(expected) and bool(line) == bool(expected)
    assert progress_line(job_status).endswith(line)


def test_ranks_of_a_script_without_init_are_not_reported_as_spares() -> None:
    job_status = {**status(on=False, reason="no init"), "generation": None, "workers": [{"rank": None}] * 2}
    assert progress_line(job_status) == "protection off: no init"


def test_progress_line_leaves_the_end_to_the_last_line() -> None:
    assert "generation" not in progress_line(status())
    assert progress_line({**status(), "state": "finished"}) == ""
