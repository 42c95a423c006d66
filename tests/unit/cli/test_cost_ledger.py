"""`keepstep cost --ledger` uses a job's own measurements, and says what it assumes instead."""

from pathlib import Path

import pytest

from keepstep.cli.main import run
from keepstep.ledger.store import Ledger
from keepstep.tools.cost.defaults import StepDefaults
from tests.support.archives import extract
from tests.unit.cli.test_cost import run_json

COST = ("cost", "--gpus", "64", "--failures", "100", "--json", "-", "--ledger")
JOB = ("job", {"job": "j", "world_size": 8})


def write_ledger(folder, *entries):
    """Write (kind, body) pairs, a minute apart."""
    folder.mkdir(exist_ok=True)
    minutes = iter(range(1, 100))
    with Ledger(folder / "ledger.sqlite", clock_ns=lambda: next(minutes) * 60 * 10**9) as ledger:
        for kind, body in entries:
            ledger.append(kind, body)
    return str(folder)


def overhead(steps=100, **added_s):
    """Return the measurement of steps that take 1 s without Keepstep."""
    step_s = 1 + sum(added_s.values())
    by_cause = {cause: time_s / step_s for cause, time_s in added_s.items()}
    return {"share": sum(by_cause.values()), "by_cause": by_cause, "steps": steps}


def end(measured=None):
    return ("end", {"exit_code": 0, "overhead": measured})


def closed(number, total_s, resolution="rebuilt"):
    return (
        "incident_closed",
        {"number": number, "cause": "death", "resolution": resolution, "total_s": total_s},
    )


@pytest.mark.parametrize(
    ("flags", "changed"),
    [
        ((), {}),
        (("--step-overhead", "0.5%"), {"overhead": 0.005}),
        (("--step-overhead", "0%"), {"overhead": 0}),
        (("--recovery", "30s"), {"recovery_h": 30 / 3600}),
        (("--mttf", "8h"), {"mttf_h": 8}),
    ],
)
def test_measurements_apply_unless_a_flag_is_given(tmp_path, capsys, flags, changed):
    ledger = write_ledger(tmp_path, JOB, closed(1, 16), closed(2, 56), end(overhead(mirror=3.2)))
    found = run_json(capsys, *COST, ledger, *flags)
    expected = {"overhead": 3.2, "recovery_h": 0.01, "mttf_h": 1.5 / 60 / 8} | changed
    assert {name: found["inputs"][name] for name in expected} == pytest.approx(expected)
    assert ("Ledger: an overhead of 320% on 8 GPUs." in found["assumptions"]) == ("overhead" not in changed)
    assert any("only Keepstep's own time" in line for line in found["assumptions"]) == (
        "overhead" not in changed
    )
    assert not [sentence for sentence in found["assumptions"] if sentence.startswith("Default")]


def test_ledger_without_measurements_names_each_default(tmp_path, capsys):
    defaults = StepDefaults(step_s=1.0)
    assert run_json(capsys, *COST, write_ledger(tmp_path, JOB, end()))["assumptions"][1:] == [
        "Assumed 6.5 failures per 1,000 node-days, the default rate.",
        f"The ledger has no overhead. Assumed {defaults.overhead:.1%}, the default of --step-overhead.",
        f"The ledger has no recovery time. Assumed {60 * defaults.recovery_h:.3g} min, the default of --recovery.",
        *defaults.explanations(known=()),
    ]


@pytest.mark.parametrize(("gpus", "is_noted"), [(8, True), (8_000, True), (10_000, False)])
def test_implausible_failure_rate_is_pointed_out(tmp_path, capsys, gpus, is_noted):
    # One failure in two minutes on 8,862 GPUs is 100 times the default rate.
    ledger = write_ledger(tmp_path, ("job", {"job": "j", "world_size": gpus}), closed(1, 16), end())
    assert ("--mttf" in run_json(capsys, *COST, ledger)["assumptions"][0]) == is_noted


def test_recovery_time_leaves_out_migrations_rollbacks_and_waits_for_a_node(tmp_path, capsys):
    waited = [("incident", {"number": 1}), ("note", {"about": "node", "node": "new"}), closed(1, 120)]
    others = [closed(2, 50, "moved"), closed(3, 50, "rollback"), closed(4, 36)]
    found = run_json(capsys, *COST, write_ledger(tmp_path, JOB, *waited, *others, end()))
    assert found["inputs"]["recovery_h"] == pytest.approx(0.01)


def test_rehearsal_gives_neither_a_failure_nor_a_recovery_time(tmp_path, capsys):
    kind, body = closed(1, 50)
    rehearsal = (kind, {**body, "cause": "rehearsal", "evidence": {"rehearsal": {"step": 5}}})
    text = " ".join(run_json(capsys, *COST, write_ledger(tmp_path, JOB, rehearsal, end()))["assumptions"])
    assert "Ledger: 0 failures" in text and "no recovery time" in text


def test_longest_measurement_counts_after_a_failover(tmp_path, capsys):
    ledger = write_ledger(tmp_path, JOB)
    hourly = ("note", {"about": "head", "overhead": overhead(steps=3000, snapshot=0.02)})
    write_ledger(tmp_path / "controller-2-b", JOB, hourly, end(overhead(steps=3, snapshot=0.5)))
    assert run_json(capsys, *COST, ledger)["inputs"]["overhead"] == pytest.approx(0.02)


def test_first_drills_are_not_extrapolated_to_a_year(tmp_path, capsys):
    found = run_json(capsys, *COST, write_ledger(tmp_path, JOB, end(overhead(snapshot=0.01, drill=0.4))))
    assert found["inputs"]["overhead"] == pytest.approx(0.012)
    assert "41.0% on 8 GPUs. Used 1.2%" in found["assumptions"][2]


@pytest.mark.parametrize(("reasons", "is_noted"), [(["a thread"], True), (["a thread", ""], False)])
def test_overhead_of_an_unprotected_job_is_labelled(tmp_path, capsys, reasons, is_noted):
    generation = ("generation", {"number": 0, "ranks": list(range(8)), "fresh": True})
    checks = [
        ("note", {"about": "self_check", "worker": 3, "check": "c", "reason": reason}) for reason in reasons
    ]
    ledger = write_ledger(tmp_path, JOB, generation, *checks, end(overhead(snapshot=0.001)))
    assert ("was not protected" in run_json(capsys, *COST, ledger)["assumptions"][2]) == is_noted


@pytest.mark.parametrize(
    ("entries", "message"), [([], "records no job"), ([JOB, end({"share": "x"})], "not in a form")]
)
def test_unusable_ledger_is_rejected(tmp_path, capsys, entries, message):
    assert run([*COST, write_ledger(tmp_path, *entries)]) != 0
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(("release", "has_overhead"), [("v0_1_0", False), ("v0_5_0", True)])
def test_real_ledger_of_an_earlier_release_gives_what_it_has(tmp_path, capsys, release, has_overhead):
    extract(Path(__file__).parents[2] / "compat" / release / "runs.tar.gz", tmp_path)
    text = " ".join(run_json(capsys, *COST, str(tmp_path / "run"))["assumptions"])
    assert ("Ledger: an overhead of" if has_overhead else "The ledger has no overhead. Assumed") in text
    assert "Ledger: a mean recovery time" in text
