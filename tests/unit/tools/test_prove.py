"""Comparison, fault tracking, results and input validation of `keepstep prove`."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from keepstep.cli.main import run
from keepstep.client.views.console import Console
from keepstep.core.faults import parse_fault
from keepstep.core.repeated_step import StepComparison, summarize_comparisons
from keepstep.errors import UsageError
from keepstep.tools.prove import runs
from keepstep.tools.prove.compare import Death, RunDifference, first_difference, usual_cause
from keepstep.tools.prove.faults import Injection, beyond_the_end, deaths, find_injections, read_faults
from keepstep.tools.prove.record import RunRecord
from keepstep.tools.prove.repeated_steps import RecoveryComparison, judge_recoveries
from keepstep.tools.prove.runs import (
    FinishedRun,
    Inconclusive,
    Proof,
    ProofRequest,
    describe_result,
    run_proof,
)
from keepstep.tools.prove.view import ProveView
from tests.unit.tools.prove_records import read_record

STEPS = 5
INCIDENT = {
    "number": 1,
    "reason": "rank 1 died",
    "resolution": "rebuilt",
    "bit_exact": True,
    "steps_recomputed": 1,
    "steps_lost": 0,
    "victims": [{"worker": 1, "rank": 1, "step": 2}],
}
Change = Callable[[int, dict[str, object]], dict[str, object] | None]


def write_run(run_dir: Path, change: Change = lambda rank, line: line, *, ranks: int = 2) -> RunRecord:
    """Write and read a run's reports. `change` may alter each line, or omit it by returning None."""
    (run_dir / "reports").mkdir(parents=True, exist_ok=True)
    for rank in range(ranks):
        lines: list[dict[str, object]] = []
        for step in range(STEPS):
            stamp = {"generation": 0, "worker": rank, "time_s": 100.0 + step}
            lines.append({"step": step, "loss": 1.0 / (step + 1), **stamp})
            tensors = {"model.weight": f"w{step}", "model.bias": f"b{step}"}
            lines.append({"fingerprint": True, "step": step, "tensors": tensors, **stamp})
        lines.append({"final": True, "step": STEPS, "digest": "d", "tensors": {"model.weight": "w"}})
        kept = [changed for line in lines if (changed := change(rank, line)) is not None]
        text = "".join(json.dumps(line) + "\n" for line in kept)
        (run_dir / "reports" / f"rank-{rank}.jsonl").write_text(text)
    return read_record(run_dir)


def at(rank: int, step: int, kind: str, **values: object) -> Change:
    """Return a change that updates one line, or omits it if no values are given."""

    def change(rank_: int, line: dict[str, object]) -> dict[str, object] | None:
        is_kind = {"fingerprint": "fingerprint" in line, "final": "final" in line, "value": "loss" in line}[
            kind
        ]
        if rank_ != rank or line["step"] != step or not is_kind:
            return line
        return {**line, **values} if values else None

    return change


def difference(tmp_path: Path, change: Change, *lost: Death) -> RunDifference | None:
    return first_difference(write_run(tmp_path / "a"), write_run(tmp_path / "b", change), lost)


# ---- comparison -------------------------------------------------------------------------------------


def test_equal_runs_have_no_difference(tmp_path: Path) -> None:
    assert difference(tmp_path, lambda rank, line: line) is None


def test_first_differing_tensor_is_named_with_step_and_rank(tmp_path: Path) -> None:
    found = difference(tmp_path, at(1, 3, "fingerprint", tensors={"model.weight": "w3", "model.bias": "x"}))
    assert found == RunDifference(what="tensor", name="model.bias", rank=1, step=3, expected="b3", found="x")
    assert str(found) == "the tensor model.bias after step 3 on rank 1"


def test_earliest_step_comes_first_and_values_precede_tensors(tmp_path: Path) -> None:
    tensor = at(0, 2, "fingerprint", tensors={"model.weight": "x", "model.bias": "b2"})
    value = at(1, 2, "value", loss=0.5)
    later = at(0, 4, "value", loss=9.0)
    found = difference(
        tmp_path, lambda r, line: later(r, value(r, tensor(r, line) or {}) or {}) if line else None
    )
    assert found is not None and (found.what, found.name, found.rank, found.step) == ("value", "loss", 1, 2)


def test_values_are_compared_by_their_bits(tmp_path: Path) -> None:
    assert difference(tmp_path / "1", at(0, 0, "value", loss=1.0000000000000002)) is not None
    zero = write_run(tmp_path / "zero", at(0, 0, "value", loss=0.0))
    minus = write_run(tmp_path / "minus", at(0, 0, "value", loss=-0.0))
    assert first_difference(zero, minus) is not None


def test_loss_that_is_nan_in_both_runs_is_no_difference(tmp_path: Path) -> None:
    nan = at(0, 3, "value", loss=float("nan"))
    assert first_difference(write_run(tmp_path / "a", nan), write_run(tmp_path / "b", nan)) is None


def test_final_state_difference_is_found_when_all_steps_match(tmp_path: Path) -> None:
    found = difference(tmp_path, at(0, STEPS, "final", tensors={"model.weight": "x"}))
    assert found is not None and (found.what, found.step) == ("tensor", None)


def test_step_that_one_run_lacks_is_a_difference(tmp_path: Path) -> None:
    found = difference(tmp_path, at(1, 4, "value"))
    assert found is not None and found.what == "missing" and found.step == 4


def test_tensor_that_one_run_lacks_is_a_difference(tmp_path: Path) -> None:
    found = difference(tmp_path, at(1, 4, "fingerprint", tensors={"model.weight": "w4"}))
    assert found is not None and found.name == "model.bias" and found.found is None


def test_rank_that_died_after_its_commit_may_lack_that_steps_digests(tmp_path: Path) -> None:
    lacking = at(1, 3, "fingerprint")
    assert difference(tmp_path, lacking, Death(rank=1, step=3)) is None
    assert difference(tmp_path, lacking, Death(rank=1, step=4)) is None
    for elsewhere in (Death(rank=0, step=3), Death(rank=1, step=2), Death(rank=1, step=5)):
        assert difference(tmp_path, lacking, elsewhere) is not None
    assert difference(tmp_path, lacking) is not None


def test_death_does_not_excuse_missing_values_or_wrong_digests(tmp_path: Path) -> None:
    death = Death(rank=1, step=3)
    assert difference(tmp_path, at(1, 3, "value"), death) is not None
    wrong = at(1, 3, "fingerprint", tensors={"model.weight": "x", "model.bias": "b3"})
    assert difference(tmp_path, wrong, death) is not None


def test_run_without_digests_cannot_be_compared(tmp_path: Path) -> None:
    bare = write_run(tmp_path / "a", lambda rank, line: None if "tensors" in line else line)
    with pytest.raises(ValueError, match="wrote no digest"):
        first_difference(bare, bare)


def test_ignored_value_is_not_compared(tmp_path: Path) -> None:
    write_run(tmp_path / "a")
    write_run(tmp_path / "b", at(1, 2, "value", loss=7.0))
    ours, theirs = (read_record(tmp_path / name, ignored=frozenset({"loss"})) for name in "ab")
    assert first_difference(ours, theirs) is None


# ---- reading reports --------------------------------------------------------------------------------


def test_last_report_of_a_step_counts(tmp_path: Path) -> None:
    write_run(tmp_path)
    with (tmp_path / "reports" / "rank-0.jsonl").open("a") as file:
        file.write('{"step": 4, "generation": 1, "worker": 7, "time_s": 1.0, "loss": 0.25}\n')
    record = read_record(tmp_path)
    assert record.values[0][4] == {"loss": 0.25}
    assert record.steps == STEPS and len(record.lines) == 2 * STEPS + 1


def test_only_committed_steps_count(tmp_path: Path) -> None:
    """A value reported after optimizer.step() appears in the next step's line."""
    write_run(tmp_path)
    with (tmp_path / "reports" / "rank-0.jsonl").open("a") as file:
        file.write('{"step": %d, "generation": 0, "worker": 0, "time_s": 1.0, "loss": 0.25}\n' % STEPS)  # noqa: UP031
    record = read_record(tmp_path)
    assert record.steps == STEPS and record.noted_steps == list(range(STEPS + 1))


def test_torn_line_does_not_hide_the_next_entry(tmp_path: Path) -> None:
    file = tmp_path / "reports" / "rank-0.jsonl"
    file.parent.mkdir()
    whole = '{"fingerprint": true, "step": 3, "tensors": {"a": "00", "b": "11"}}'
    file.write_text('{"fingerprint": true, "step": 2, "tensors": {"a": "00", "b": "1' + whole + "\n")
    digests = read_record(tmp_path).digests[0]
    assert list(digests) == [3] and digests[3].tensors() == {"a": "00", "b": "11"}


def test_growing_file_is_read_incrementally(tmp_path: Path) -> None:
    file = tmp_path / "reports" / "rank-0.jsonl"
    file.parent.mkdir()
    lines = [
        '{"fingerprint": true, "step": %d, "tensors": {"a": "%02d"}}\n' % (step, step)  # noqa: UP031
        for step in range(3)
    ]
    record = RunRecord(tmp_path)
    file.write_text(lines[0] + lines[1][:20])
    record.poll()
    assert record.steps == 1
    file.write_text("".join(lines))
    record.poll()
    assert [record.digests[0][step].tensors() for step in range(3)] == [{"a": "00"}, {"a": "01"}, {"a": "02"}]


# ---- usual causes -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("found", "agrees", "expected"),
    [
        (RunDifference(what="value", name="loss", rank=0, step=0), False, "torch.manual_seed"),
        (RunDifference(what="tensor", name="w", rank=0, step=3), False, "use_deterministic_algorithms"),
        (RunDifference(what="value", name="tokens_per_s", rank=0, step=0), True, "--ignore tokens_per_s"),
        (RunDifference(what="missing", name="x", rank=0, step=3), False, "depend on time"),
    ],
)
def test_usual_cause_fits_the_difference(found: RunDifference, agrees: bool, expected: str) -> None:
    assert expected in usual_cause(found, state_agrees=agrees)


# ---- faults -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("place", "beyond"), [("backward", True), ("random", True), ("gate", False), ("between", False)]
)
def test_only_end_of_run_points_are_reachable_after_the_last_step(place: str, beyond: bool) -> None:
    assert beyond_the_end(parse_fault(f"rank=0,step=5,at={place}"), STEPS) is beyond
    assert not beyond_the_end(parse_fault(f"rank=0,step=4,at={place}"), STEPS)
    assert beyond_the_end(parse_fault(f"rank=0,step=6,at={place}"), STEPS)


def test_fault_is_injected_when_its_worker_is_a_victim(tmp_path: Path) -> None:
    (tmp_path / "faults").mkdir()
    (tmp_path / "faults" / "0.done").write_text("1.0 worker 4\n")
    (tmp_path / "faults" / "1.done").write_text("2.0 worker 5\n")
    faults = read_faults(["rank=0,step=1", "rank=1,step=2"], ["rank=1,step=3"], 2)
    incidents = [{"number": 1, "victims": [{"worker": 4, "rank": 0, "step": 1}]}]
    injected, marked_only, never = find_injections(faults, tmp_path, incidents)
    assert (injected.worker, injected.incident, injected.why_not_injected(STEPS)) == (4, 1, None)
    assert not marked_only.injected and "worker 5 had already finished" in marked_only.why_not_injected(STEPS)
    assert not never.injected and "rank 1 never reached at=random" in never.why_not_injected(STEPS)
    assert deaths(incidents) == [Death(rank=0, step=1)]
    assert "the script has 2 steps, the last is step 1" in never.why_not_injected(2)


# ---- results ----------------------------------------------------------------------------------------


def prove_with(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    second: Change = lambda rank, line: line,
    faulted: Change = lambda rank, line: line,
    faulted_exit: int = 0,
    injected: bool = True,
    faults: tuple[str, ...] = ("rank=1,step=2",),
    incident: Mapping[str, object] = INCIDENT,
) -> Proof:
    """Run the proof with fake jobs. They are in transparent mode if the incident has a comparison."""
    incidents = [dict(incident)]
    if "comparison" in incident:
        write_run(tmp_path / "undisturbed-1" / "calls")

    def fake_run(
        request: ProofRequest, run_dir: Path, view: ProveView, *, limit_s: float, **given: object
    ) -> FinishedRun:
        with_faults = bool(given.get("faults"))
        change = faulted if with_faults else second if run_dir.name == "undisturbed-2" else None
        record = write_run(run_dir, change) if change else write_run(run_dir)
        if with_faults and injected:
            (run_dir / "faults").mkdir()
            (run_dir / "faults" / "0.done").write_text("1.0 worker 1\n")
        return FinishedRun(
            record=record,
            exit_code=faulted_exit if with_faults else 0,
            seconds=1.0,
            incidents=incidents if with_faults and injected else [],
            last_output="the end",
        )

    monkeypatch.setattr(runs, "_run", fake_run)
    return run_proof(request_for(*faults), tmp_path, ProveView(Console(file=io.StringIO())))


def request_for(*faults: str) -> ProofRequest:
    return ProofRequest(
        script="train.py",
        args=(),
        ranks=2,
        spares=1,
        faults=read_faults(faults, [], 2),
        faults_after_loss=read_faults(faults, [], 2, after_loss=True),
        ignored=frozenset(),
        limit_s=None,
    )


def result_text(proof: Proof) -> str:
    return "\n".join(describe_result(request_for("rank=1,step=2"), proof))


def test_equal_runs_with_injected_fault_are_identical(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    proof = prove_with(tmp_path, monkeypatch, faulted=at(1, 2, "fingerprint"))
    assert (proof.exit_code, proof.identical, proof.recomputed_steps) == (0, True, 1)
    assert result_text(proof).startswith("Identical: 5 steps on 2 ranks")
    body = proof.as_json()
    assert body["faults"][0]["struck"] and body["first_difference"] is None and len(body["incidents"]) == 1


NOISE = at(0, 1, "value", loss=3.0)


def compared(*, trusts_first: bool = True, **values: object) -> dict[str, object]:
    """Return an incident in transparent mode whose lost rank has these values of a `StepComparison`."""
    by_rank = {1: StepComparison(**values)} if values else {}
    return {**INCIDENT, "comparison": summarize_comparisons(by_rank, trusts_first=trusts_first)}


EQUAL = compared(loss_difference=0.0)


@pytest.mark.parametrize(
    ("incident", "code", "result", "text"),
    [
        (EQUAL, 3, "equal", "compared 1 rank: losses equal"),
        (EQUAL | {"bit_exact": False, "unverified": "no drill"}, 3, "equal", "no drill"),
        (compared(loss_difference=1e-4), 3, "close", "0.01%"),
        (compared(loss_difference=0.3), 1, "different", "30%"),
        (compared(), 3, "none", "Not compared"),
        (compared(batches_differ=False), 3, "inconclusive", "--kill without at="),
        (EQUAL | {"bit_exact": False, "inexact_reason": "a file changed"}, 1, "inexact", "a file changed"),
        (EQUAL | {"resolution": "rollback"}, 1, "failed", "Not recovered"),
        (INCIDENT, 3, "none", "Model-aware mode does not compare"),
    ],
)
def test_nondeterministic_script_is_judged_by_its_repeated_step(
    tmp_path, monkeypatch, incident, code, result, text
):
    proof = prove_with(tmp_path, monkeypatch, second=NOISE, incident=incident)
    body = proof.as_json()
    assert (proof.exit_code, body["deterministic"], body["comparison"]["result"]) == (code, False, result)
    assert body["identical"] is (False if code == 1 else None)
    assert body["faults"][0]["at"] == ("random" if incident is INCIDENT else "before_commit")
    assert text in result_text(proof) and "'loss' in step 1 on rank 0" in result_text(proof)


def test_nondeterministic_script_that_fails_after_an_equal_step_is_not_recovered(tmp_path, monkeypatch):
    proof = prove_with(tmp_path, monkeypatch, second=NOISE, incident=EQUAL, faulted_exit=7)
    assert (proof.exit_code, proof.comparison.result) == (1, "failed")
    assert "exits with code 7" in result_text(proof) and "the end" in result_text(proof)


@pytest.mark.parametrize(("step", "result"), [(3, "none"), (99, None)])
def test_missed_fault_of_a_nondeterministic_script_is_no_agreement(tmp_path, monkeypatch, step, result):
    faults = ("rank=1,step=2", f"rank=0,step={step}")
    proof = prove_with(tmp_path, monkeypatch, second=NOISE, incident=EQUAL, faults=faults)
    assert (proof.exit_code, proof.comparison and proof.comparison.result) == (3, result)
    assert result_text(proof).startswith("Inconclusive: a fault was not injected")


def test_worst_of_several_recoveries_counts():
    incidents = [EQUAL, compared(), compared(loss_difference=1e-4)]
    expected = RecoveryComparison(result="none", ranks=0, loss_difference=1e-4)
    assert judge_recoveries(incidents, [], has_failed=False) == expected


@pytest.mark.parametrize(
    ("fault", "result"),
    [("kind=gpu-error", "different"), ("kind=nan,at=backward", "different"), ("kind=nan", "inconclusive")],
)
def test_only_a_nan_in_forward_excuses_a_clear_difference(fault, result):
    injection = Injection(fault=parse_fault(f"rank=1,step=2,{fault}"), worker=1, incident=1)
    incident = compared(loss_difference=0.3, trusts_first=False)
    assert judge_recoveries([incident], [injection], has_failed=False).result == result


def test_only_faults_without_a_position_move_after_the_loss():
    texts = ["rank=0,step=3", "rank=0,step=3, at = forward"]
    faults = read_faults(texts, texts, 2, gpu_errors=texts, nans=texts, after_loss=True)
    assert [fault.at for fault in faults] == ["before_commit", "forward"] * 2 + ["backward", "forward"] * 2


def test_difference_with_faults_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    proof = prove_with(tmp_path, monkeypatch, faulted=at(0, 4, "value", loss=3.0))
    assert (proof.exit_code, proof.identical) == (1, False)
    assert result_text(proof).startswith(
        "Not identical: the first difference is the reported value 'loss' in step 4"
    )
    body: Mapping[str, object] = proof.as_json()["first_difference"]
    assert body == {"what": "value", "name": "loss", "rank": 0, "step": 4, "expected": 0.2, "found": 3.0}


def test_run_that_does_not_survive_its_faults_is_not_identical(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    proof = prove_with(tmp_path, monkeypatch, faulted_exit=1)
    assert (proof.exit_code, proof.identical) == (1, False)
    assert "exits with code 1" in result_text(proof) and "the end" in result_text(proof)


def test_failure_before_any_injected_fault_is_inconclusive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(Inconclusive, match="code 1 before any fault was injected"):
        prove_with(tmp_path, monkeypatch, faulted_exit=1, injected=False)


def test_fault_that_was_not_injected_is_inconclusive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    proof = prove_with(tmp_path, monkeypatch, injected=False)
    assert (proof.exit_code, proof.identical) == (4, None)
    assert result_text(proof).startswith("Inconclusive: a fault was not injected")


def test_fault_beyond_the_end_is_found_before_the_third_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    proof = prove_with(tmp_path, monkeypatch, faults=("rank=1,step=2", "rank=1,step=99"))
    assert proof.exit_code == 4 and not (tmp_path / "with-faults").exists()
    assert "the script has 5 steps, the last is step 4" in result_text(proof)


# ---- bad input -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("prove --kill rank=1,step=7", "no script given: keepstep prove [OPTIONS] SCRIPT [ARGS]..."),
        ("prove --kill rank=1,step=7 missing.py", "there is no script missing.py"),
        ("prove train.py", "no fault given"),
        ("prove --kill step=7 train.py", "--kill: fault 'step=7': rank is missing"),
        ("prove --kill rank=1 train.py", "--kill: fault 'rank=1': step is missing"),
        ("prove --kill rank=x,step=7 train.py", "rank must be a whole number, not 'x'"),
        (
            "prove --kill rank=1,step=7,at=nowhere train.py",
            "at='nowhere' is not a position in a step; use one of: random",
        ),
        ("prove --kill 7 train.py", "'7' is not NAME=VALUE, as in rank=2,step=7"),
        ("prove --stop rank=1,step=7,kind=kill train.py", "--stop: fault"),
        (
            "prove --ranks 2 --kill rank=2,step=7 train.py",
            "--kill: fault 'rank=2,step=7': with 2 ranks the last one is rank 1",
        ),
        (
            "prove --kill rank=1,step=7,at=setup train.py",
            "at=setup is before the first step and requires step=0",
        ),
        ("prove --ranks none --kill rank=1,step=7 train.py", "--ranks must be a whole number"),
        ("prove --ranks 0 --kill rank=0,step=7 train.py", "Invalid value for '--ranks'"),
        ("prove --spares -1 --kill rank=1,step=7 train.py", "Invalid value for '--spares'"),
        ("prove --limit 0 --kill rank=1,step=7 train.py", "Invalid value for '--limit'"),
        (
            "prove --keep train.py --kill rank=1,step=7 train.py",
            "cannot write train.py (File exists): choose another --keep",
        ),
        ("prove --keep kept --kill rank=1,step=7 train.py", "kept already contains the runs of a proof"),
        ("prove --nonsense train.py", "No such option: --nonsense"),
    ],
)
def test_bad_input_gives_one_line_error(
    arguments: str,
    message: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("")
    (tmp_path / "kept" / "with-faults").mkdir(parents=True)
    assert run(arguments.split()) == 2
    captured = capsys.readouterr()
    assert captured.out == "" and captured.err.count("\n") == 1
    assert message in captured.err


@pytest.mark.parametrize(
    ("line", "ranks", "args"),
    [
        ("train.py --ranks 4 --kill rank=1,step=7 --lr 3 x", 4, ("--lr", "3", "x")),
        ("--ranks 3 train.py --kill=rank=1,step=7 -- --ranks 9", 3, ("--ranks", "9")),
        ("--kill rank=1,step=7 train.py --kill me --ranks 9", 2, ("--kill", "me", "--ranks", "9")),
    ],
)
def test_fault_flags_may_follow_the_script(
    line: str, ranks: int, args: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a fault precedes the script, a flag of the same name after it belongs to the script."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("")
    asked: list[runs.ProofRequest] = []

    def fake_proof(request: runs.ProofRequest, *_: object) -> None:
        asked.append(request)
        raise UsageError("far enough")

    monkeypatch.setattr(runs, "run_proof", fake_proof)
    run(["prove", *line.split()])
    [request] = asked
    assert (request.ranks, request.args, request.faults[0].rank) == (ranks, args, 1)


def test_fault_kind_of_the_other_option_is_rejected() -> None:
    with pytest.raises(UsageError, match="kind=stop"):
        read_faults(["rank=0,step=1,kind=stop"], [], 2)


def test_injection_json_includes_the_fault() -> None:
    body = Injection(fault=parse_fault("rank=0,step=1,at=gate")).as_json()
    assert body == {
        "rank": 0,
        "step": 1,
        "at": "gate",
        "kind": "kill",
        "struck": False,
        "worker": None,
        "incident": None,
    }


def test_gpu_error_outside_the_scripts_passes_is_rejected():
    with pytest.raises(UsageError, match=r"--gpu-error: .* requires at=forward or at=backward"):
        read_faults([], [], 2, gpu_errors=["rank=0,step=1,at=gate"])
