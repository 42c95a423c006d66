"""Recoveries after the inputs of the script's setup have changed, as they do in a job that runs for weeks."""

from __future__ import annotations

import base64
import contextlib
import random
import re
import signal
import zlib
from dataclasses import replace

import pytest

from keepstep.client.job import status_of
from keepstep.exit_codes import EXIT_RECOVERY_FAILED
from keepstep.ledger.rundir import RunDirectory
from tests.support.waiting import wait_until
from tests.transparent.harness import (
    Call,
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    assert_equivalent,
    check,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.drills import WAIT_S, Drills, drill_results
from tests.transparent.harness.life_cycle import MIGRATION
from tests.transparent.test_libraries import LIBRARIES, TIMINGS

NETWORK = b"""
import torch
class Network(torch.nn.Module):
    def __init__(self, width):
        super().__init__()
        self.up, self.down = torch.nn.Linear(8, width), torch.nn.Linear(width, 8)
    def forward(self, x):
        return self.down(self.up(x).relu())
"""
LOSSES = b"import torch\ndef huber(x, y):\n    return torch.nn.functional.smooth_l1_loss(x, y, beta=1.0)\n"
LIBRARY = "site-packages/losses/__init__.py"
INPUTS = {
    "config.json": b'{"width": 16384}',  # checkpoints are too large to be stored
    "network.py": NETWORK,
    "augment.py": b"def scale(x):\n    return 2 * x\n",
    "offset-0.txt": b"0",
    "offset-1.txt": b"50000",
    "tokens.bin": random.Random(0).randbytes(2 << 20),
    "later.bin": random.Random(1).randbytes(2 << 20),
    LIBRARY: LOSSES,
}
EDITS = {
    "config.json": b'{"width": 4}',
    "network.py": NETWORK.replace(b"relu", b"tanh"),
    "augment.py": b"def scale(x):\n    return -x\n",
    "offset-1.txt": b"to do",
}
# The first spare starts when all ranks initialize their process group. They then wait until it is idle.
EDIT_DURING_SETUP = b"""
import os, pathlib, subprocess, sys, time
import torch.distributed as dist
from keepstep.transparent import sandbox
def init_process_group(backend, original=dist.init_process_group):
    if sandbox.active():
        return original(backend)
    pathlib.Path(f"../read-{os.environ['RANK']}").touch()
    while len(list(pathlib.Path("..").glob("read-*"))) < 2:
        time.sleep(0.05)
    os.system("sed -i s/16384/4/ config.json")
    original(backend)
    status = [sys.executable, "-m", "keepstep", "status", "--json", "--run", "../run"]
    while b'"state": "warm"' not in subprocess.check_output(status):
        time.sleep(0.2)
dist.init_process_group = init_process_group
"""
UPGRADE = LOSSES.replace(b"1.0", b"0.1")
JOB = JobDescription(
    "long_run.py",
    ["45"],
    preload=("numpy", "torch.distributed.checkpoint", "torch.distributed.fsdp"),
    inputs=INPUTS,
    ignored=tuple(INPUTS),
    volatile=("*.metadata",),
)


def replace_files(step, files):
    """Replace files as editors, git and rsync do."""

    def write(run_dir):
        for name, data in files.items():
            (run_dir.parent / "new").write_bytes(data)
            (run_dir.parent / "new").replace(run_dir.parent / "outputs" / name)

    return Call(step, write, pace_s=WAIT_S)


def until_status_names(step, text):
    def wait(run_dir):
        wait_until(lambda: text in status_of(RunDirectory(run_dir))["verification"]["reason"], WAIT_S, text)

    return Call(step, wait, pace_s=WAIT_S)


def continuing(folder, job, arguments):
    """Return `job` with the files of an earlier run that had these arguments."""
    earlier = run_baseline(folder / "earlier", replace(job, arguments=arguments, ignored=(), volatile=()))
    return replace(job, inputs=earlier.files())


def test_trainer_recovers_after_it_has_rotated_away_its_start_checkpoint(tmp_path):
    job = JobDescription("hf_trainer.py", ["--keep-one", "--continue"], preload=LIBRARIES, volatile=TIMINGS)
    job = continuing(tmp_path, job, ["--keep-one", "--short"])
    outcome = check(tmp_path, job, [Kill(7), Kill(at="after the loop", ranks=(0,))])
    assert [path.name for path in outcome.outputs.glob("run/checkpoint-*")] == ["checkpoint-25"]


@pytest.mark.parametrize("nodes", [1, 2])
def test_edits_reach_no_replacement_drill_or_migration(tmp_path, nodes):
    plan = [replace_files(5, EDITS), Kill(7), Drills(), Kill(10), replace(MIGRATION, step=12)]
    outcome = check(tmp_path, replace(JOB, arguments=["70"], nodes=nodes), plan)
    assert outcome.incidents[1]["bit_exact"]


@pytest.mark.parametrize("layout", ["ddp", "fsdp", "teacher"])
def test_rotation_of_the_start_checkpoint_costs_no_step(tmp_path, layout):
    job = continuing(tmp_path, replace(JOB, arguments=["60", layout]), ["5", layout])
    outcome = check(tmp_path, job, [Kill(8), Drills(), Kill(18, ranks=(0,))])
    assert {note["result"] for note in drill_results(outcome.run_dir)} == {"passed"}
    assert "a newer checkpoint stands in for it" in outcome.incidents[-1]["changed_inputs"][0]


def test_resume_survives_the_loss_of_its_start_checkpoint_and_configuration(tmp_path):
    job = continuing(
        tmp_path, replace(JOB, arguments=["45", "teacher"], checkpoints=tmp_path / "snapshots"), ["5"]
    )
    baseline = run_baseline(tmp_path / "baseline", job)
    runs = [run_protected(tmp_path / "first", job, [Stop(6, number=signal.SIGTERM, launcher_only=True)])]
    (runs[0].outputs / "config.json").unlink()
    job = replace(job, inputs={})
    for name, plan in [
        ("second", [Stop(16, number=signal.SIGTERM, launcher_only=True)]),
        ("third", [Kill(27)]),
    ]:
        runs.append(run_protected(tmp_path / name, job, plan, after=runs[0]))
        assert "config.json is no longer read, because it is gone" in runs[-1].console, runs[-1].describe()
    assert_continues(baseline, *runs)


def test_status_names_changed_data_that_the_spares_node_lacks(tmp_path):
    text = "the file tokens.bin has changed"
    plan = [replace_files(5, {"tokens.bin": INPUTS["later.bin"]}), until_status_names(6, text), Kill(8)]
    outcome = run_protected(tmp_path, replace(JOB, nodes=2), plan)
    [incident] = outcome.incidents
    assert outcome.exit_code == 0 and not incident["bit_exact"], outcome.describe()
    assert text in incident["inexact_reason"]


def test_status_names_an_upgrade_that_then_fails_a_recovery(tmp_path):
    text = "the library losses in site-packages has changed"
    plan = [replace_files(5, {LIBRARY: UPGRADE}), until_status_names(6, text)]
    after_a_loss = {"KEEPSTEP_FAULTS": '["rank=1,step=9,at=before_commit"]'}
    outcome = run_protected(tmp_path, replace(JOB, environment=after_a_loss), plan)
    assert outcome.exit_code == EXIT_RECOVERY_FAILED, outcome.describe()
    assert text in outcome.ledger("end")[0]["reason"]


def test_replacement_gets_a_file_that_was_mapped_and_replaced_just_before_the_failure(tmp_path):
    check(tmp_path, JOB, [replace_files(5, {"later.bin": INPUTS["tokens.bin"]}), Kill(6)])


HELD = {
    f"{name}.bin": random.Random(name).randbytes(2 << 20)
    for name in ("tokens", "weights", "labels-0", "labels-1", "shard", "noise")
}
HOLDING = JobDescription("held_data.py", ["40"], preload=("numpy",), inputs=HELD, ignored=tuple(HELD))


@pytest.mark.parametrize("change", ["replaced", "removed"])
def test_replacements_and_drills_read_the_files_that_the_rank_holds(tmp_path, change):
    def remove(run_dir):
        for name in HELD:
            (run_dir.parent / "outputs" / name).unlink()

    changing = Call(6, remove, pace_s=WAIT_S)
    if change == "replaced":
        changing = replace_files(6, dict.fromkeys(HELD, INPUTS["later.bin"]))
    outcome = check(tmp_path, HOLDING, [changing, Kill(8), Drills(), Kill(14)])
    assert outcome.incidents[1]["bit_exact"], outcome.describe()


def test_recovery_fails_for_a_held_file_that_loader_workers_open_again(tmp_path):
    plan = [
        replace_files(5, {"tokens.bin": INPUTS["later.bin"]}),
        until_status_names(6, "tokens.bin has changed"),
        Kill(8),
    ]
    outcome = run_protected(tmp_path, replace(HOLDING, arguments=["40", "reopen"]), plan)
    assert outcome.exit_code == EXIT_RECOVERY_FAILED and not outcome.pending, outcome.describe()


def test_spare_names_a_library_that_differs_only_on_its_node(tmp_path):
    libraries = {f"node{number}/{LIBRARY}": text for number, text in enumerate([LOSSES, LOSSES, UPGRADE])}
    environment = {"LIBRARIES": "{node}/site-packages", "EARLY_IMPORT": "losses"}
    job = replace(JOB, arguments=["12"], nodes=2, inputs=INPUTS | libraries, environment=environment)
    outcome = run_protected(tmp_path, job, [until_status_names(3, "on node2, the library losses")])
    assert outcome.exit_code == 0 and "on node1" not in outcome.console, outcome.describe()


def test_spare_that_has_read_an_edit_during_the_setup_starts_again(tmp_path):
    job = replace(JOB, arguments=["30"], inputs=INPUTS | {"network.py": NETWORK + EDIT_DURING_SETUP})
    baseline = run_baseline(tmp_path / "baseline", replace(job, inputs=INPUTS))
    outcome = run_protected(tmp_path / "job", job, [Drills(), Kill(4)])
    assert_equivalent(baseline, outcome)
    assert "has read another version of a file than the ranks" in outcome.console


WITH_SECRETS = b"""
import pathlib
from site_settings.secrets import keys
assert keys.WORD and keys.other_word() and pathlib.Path("hf_token").read_text()
"""
KEYS = b"WORD = 'swordfish'\ndef other_word():\n    return 'swordfish too'\n"


def stored_bytes(folder):
    """Return the contents of all files, and of the compressed texts in them."""
    found = [b"\n".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())]
    for packed in re.findall(rb"eA[A-Za-z0-9+/]{8,}=*", found[0]):
        with contextlib.suppress(ValueError, zlib.error):
            found.append(zlib.decompress(base64.b64decode(packed)))
    return b"".join(found)


def test_secrets_are_renewed_at_no_cost_and_reach_no_checkpoint(tmp_path):
    module = "site_settings/secrets/keys.py"
    inputs = INPUTS | {
        "network.py": NETWORK + WITH_SECRETS,
        module: KEYS,
        "hf_token": b"hf_swordfish0123456789",
    }
    job = replace(
        JOB, arguments=["60"], inputs=inputs, ignored=tuple(inputs), checkpoints=tmp_path / "snapshots"
    )
    baseline = run_baseline(tmp_path / "baseline", job)
    renewal = replace_files(3, {"hf_token": b"hf_swordfish9876543210"})
    stop = Stop(12, number=signal.SIGTERM, launcher_only=True)
    first = run_protected(tmp_path / "first", job, [renewal, Drills(), Kill(6), stop])
    assert first.incidents[0]["bit_exact"], first.describe()
    assert first.incidents[0]["changed_inputs"] == [
        "the file hf_token differs at most in what looks like a secret"
    ]
    stored = stored_bytes(job.checkpoints)
    assert (NETWORK in stored, b"swordfish" in stored) == (True, False)

    (first.outputs / module).write_bytes(KEYS.replace(b"swordfish", b"hunter"))
    second = run_protected(tmp_path / "second", replace(job, inputs={}), [], after=first)
    assert module in second.console, second.describe()
    assert_continues(baseline, first, second)
