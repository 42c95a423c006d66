"""Tests of the date parser."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from keepstep.inputs.times import readings, spreadsheet_unix_s, unix_unit

AFTERNOON_S = datetime(2025, 3, 14, 15, 30, tzinfo=UTC).timestamp()


@pytest.mark.parametrize(
    "text",
    [
        "2025-03-14T15:30:00",
        "2025-03-14 15:30",
        "2025-03-14t15:30:00z",
        "2025-03-14T15:30:00.000000000Z",
        "2025-03-14T17:30:00+02:00",
        "2025-03-14 10:30:00 -0500",
        "2025-03-14 15:30:00 UTC",
        "2025-03-14 15:30:00 +0000 UTC",
        "2025-03-14 08:30:00 PDT",
        "2025-03-14 16:30 UTC+1",
        "2025-03-14 15:30:00,000",
        "2025-03-14 3:30 PM",
        "20250314T153000Z",
        "2025/3/14 15:30",
        "14.03.2025 15:30",
        "14/03/2025, 15:30:00",
        "3/14/2025 3:30:00 PM",
        "3/14/2025 3:30\u202fp.m.",
        "14-Mar-25 15:30",
        "14/Mar/2025:15:30:00 +0000",
        "March 14th, 2025 at 3:30 pm",
        "Fri, 14 Mar 2025 15:30:00 GMT",
        "Fri Mar 14 15:30:00 2025",
        "Fri Mar 14 16:30:00 CET 2025",
        "Fri Mar 14 2025 16:30:00 GMT+0100 (Central European Time)",
    ],
)
def test_spellings_of_one_moment_agree(text: str) -> None:
    assert [moment.unix_s for moment in readings(text).values()] == [AFTERNOON_S]


def test_ambiguous_date_has_one_reading_per_order() -> None:
    found = readings("01/02/2025")
    assert found["dmy"].unix_s - found["mdy"].unix_s == 30 * 86_400
    assert set(readings("01/02/03")) == {"dmy", "mdy", "ymd"}


def test_twelve_am_is_midnight_and_twelve_pm_is_noon() -> None:
    midnight, am, pm = (readings(f"2025-03-14{clock}")[""].unix_s for clock in ("", " 12:00 AM", " 12 PM"))
    assert (am, pm) == (midnight, midnight + 12 * 3600)


@pytest.mark.parametrize(
    "text",
    [
        *("", "soon", "12.5", "1741966200", "15:30", "2025-02-30", "2025-03-14 25:00", "2025-03-14 13:00 PM"),
        *("2025-03-14 15:30 CST", "2025-03-14 15:30 +99:00", "0001-01-01", "March 2025", "1" * 500),
    ],
)
def test_other_text_is_not_a_date(text: str) -> None:
    assert readings(text) == {}


def test_numbers_are_recognized_as_dates_by_their_size() -> None:
    assert unix_unit(AFTERNOON_S) == ("seconds", 1.0)
    assert unix_unit(AFTERNOON_S * 1000) == ("milliseconds", 0.001)
    assert unix_unit(8_760) is None
    assert spreadsheet_unix_s(45_730 + 15.5 / 24) == pytest.approx(AFTERNOON_S, abs=1e-3)
