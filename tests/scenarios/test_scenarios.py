"""Compare each recovery scenario with its committed transcript."""

from __future__ import annotations

import pytest

from tests.scenarios.cases import FOLDER, SCENARIOS, transcript


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario_matches_its_transcript(name: str) -> None:
    expected = (FOLDER / f"{name}.txt").read_text(encoding="utf-8")
    assert transcript(name) == expected, (
        "the transcript changed: run python -m tests.scenarios.cases --regenerate and review the diff"
    )


def test_transcript_files_match_the_scenario_list() -> None:
    assert {path.stem for path in FOLDER.glob("*.txt")} == set(SCENARIOS)
