"""What `keepstep rehearse` prints and returns while it follows a job."""

import json

import pytest

from keepstep.cli import progress
from keepstep.client.job import RequestFailed


def follow(monkeypatch, stages, limit_s=60.0):
    """Follow a job that answers with these stages in turn. With None, its controller is down."""
    answers = iter(stages)

    def status_of(job, most):
        if (stage := next(answers)) is None:
            raise RequestFailed("down")
        rehearsal = {"number": 1, "stage": stage, "detail": "text", "incident": None}
        return {"live": True, "exit_code": None, "rehearsal": rehearsal}

    monkeypatch.setattr(progress, "status_of", status_of)
    monkeypatch.setattr(progress, "WATCH_INTERVAL_S", 0)
    return progress.follow_rehearsal(None, 1, limit_s, "", as_json=True)


@pytest.mark.parametrize(
    ("stage", "exit_code"),
    [("agreed", 0), ("differed", 1), ("failed", 1), ("canceled", 5), ("inconclusive", 5)],
)
def test_result_survives_a_brief_silence(monkeypatch, capsys, stage, exit_code):
    assert follow(monkeypatch, ["saving", None, "saving", stage]) == exit_code
    printed = capsys.readouterr()
    assert json.loads(printed.out)["rehearsal"]["stage"] == stage and len(printed.err.splitlines()) == 2


@pytest.mark.parametrize(("limit_s", "exit_code"), [(0, 0), (1e-9, 75)])
def test_wait_ends_at_its_limit(monkeypatch, capsys, limit_s, exit_code):
    assert follow(monkeypatch, ["saving"], limit_s) == exit_code
    assert "not known yet" in capsys.readouterr().err


def test_long_silence_leaves_the_result_unknown(monkeypatch):
    monkeypatch.setattr(progress, "MAX_SILENCE_S", 0)
    assert follow(monkeypatch, [None]) == 75


def printed_incident(monkeypatch, capsys, stage, states):
    """Return the incident in the command's JSON, if the job reports these states for it in turn."""
    rehearsal = {"number": 1, "stage": stage, "detail": "text", "incident": 1}
    status = {"live": True, "exit_code": None, "rehearsal": rehearsal}
    answers = iter(states)
    monkeypatch.setattr(progress, "status_of", lambda job, most: status)
    monkeypatch.setattr(progress, "find_incident", lambda job, number: {"state": next(answers)})
    monkeypatch.setattr(progress, "WATCH_INTERVAL_S", 0)
    progress.follow_rehearsal(None, 1, 0, "", as_json=True)
    return json.loads(capsys.readouterr().out)["incident"]


def test_result_waits_for_the_end_of_its_incident(monkeypatch, capsys):
    assert printed_incident(monkeypatch, capsys, "differed", ["open", "open", "closed"]) == {
        "state": "closed"
    }


def test_unknown_result_does_not_wait_for_its_incident(monkeypatch, capsys):
    assert printed_incident(monkeypatch, capsys, "restarting", ["open"]) == {"state": "open"}


def test_wait_for_the_incident_ends_at_its_limit(monkeypatch, capsys):
    monkeypatch.setattr(progress, "INCIDENT_WAIT_S", 0)
    assert printed_incident(monkeypatch, capsys, "failed", ["open"]) == {"state": "open"}
