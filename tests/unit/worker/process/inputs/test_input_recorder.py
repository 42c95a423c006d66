"""Which inputs of a setup are recorded, and how their changes are named."""

import builtins
import io
import json
import os
import tomllib
from pathlib import Path

import pytest
import torch
import yaml

from keepstep.core.launch import MODEL_AWARE, TRANSPARENT
from keepstep.patching.patches import Patches
from keepstep.worker.process import mode
from keepstep.worker.process.inputs import input_recorder, setup_inputs
from keepstep.worker.process.inputs.input_recorder import InputRecorder
from keepstep.worker.process.inputs.setup_inputs import SetupInputs, argument_changes, conceal_arguments


@pytest.fixture(autouse=True)
def _in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def record(setup, *arguments, saved=None):
    recorder = InputRecorder(arguments)
    recorder.start()
    try:
        setup()
    finally:
        inputs = recorder.finish(saved)
    return SetupInputs.decode(inputs.encode())


def changes(saved, now, *, incidental=None):
    found = saved.changes(now, InputRecorder([]).launch)
    return [change.text for change in found if incidental in (None, change.is_incidental)]


def in_library(name, source):
    exec(compile(source, f"/site-packages/{name}.py", "exec"), {"__name__": name, "os": os})


def write(text, *names):
    for name in names:
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)


def test_files_are_compared_however_they_are_read():
    def setup():
        json.loads(Path("a.json").read_text())
        with open("b.toml", "rb") as first, open("no-suffix") as second:
            assert tomllib.load(first) and yaml.safe_load(second)
        in_library("omegaconf", "import io; io.open('c.yaml').close()")

    names = ("unread.yaml", "a.json", "b.toml", "no-suffix", "c.yaml")
    write("1", *names)
    write("a = 1", "b.toml")
    saved = record(setup, "--config=./unread.yaml")
    assert not changes(saved, record(setup, "--config=./unread.yaml"))
    write("2", *names)
    write("a = 2", "b.toml")
    assert changes(saved, record(setup, "--config=./unread.yaml")) == [
        f"the file {name} has changed" for name in names
    ]


def test_outputs_and_files_of_libraries_are_no_inputs():
    def setup():
        write(os.urandom(8).hex(), "dumped.yaml")
        for path in (Path("dumped.yaml"), *Path().glob("state.json")):
            path.read_text()
        in_library("tracker", "open('.tracker/own.yaml').close(); open('hub_cache/config.json').close()")

    names = (".tracker/own.yaml", "hub_cache/config.json", "results.json")
    write("1", *names)
    saved = record(setup, "results.json")
    for text in "23":
        write(text, *names, "state.json")
        now = record(setup, "results.json")
        assert not changes(saved, now)
        saved = saved.after_resume(now, applied=True)


@pytest.mark.parametrize(("chosen", "expected_count"), [(MODEL_AWARE, 1), (TRANSPARENT, 0)])
def test_data_file_is_hashed_only_for_a_digest_that_is_kept(monkeypatch, chosen, expected_count):
    hashed = []
    monkeypatch.setattr(mode, "_chosen", chosen)
    monkeypatch.setattr(setup_inputs, "digest_of_file", lambda descriptor: hashed.append(descriptor) or "1")
    write("1", "labels.txt")
    record(lambda: [Path("labels.txt").read_text() for _ in range(3)])
    assert len(hashed) == expected_count


def test_model_aware_resume_names_files_that_were_not_taken_for_configuration(monkeypatch):
    def setup():
        return [Path(name).read_text() for name in names]

    def prepare(version):
        write(str(version), *names)
        os.utime("secrets/word", (version, version))

    monkeypatch.setattr(mode, "_chosen", MODEL_AWARE)
    names = ("rates.txt", "token_cache/train.yaml", "site-packages/train.yaml", "secrets/word")
    prepare(1)
    saved = record(setup)
    assert saved.files["secrets/word"] != saved.files["rates.txt"]
    assert not changes(saved, record(setup))
    prepare(2)
    assert changes(saved, record(setup)) == [f"the file {name} has changed" for name in names]


def test_added_and_removed_files_are_named_unless_they_have_moved():
    def setup():
        return [path.read_text() for path in Path().glob("*.yaml")]

    write("1", "a.yaml")
    saved = record(setup)
    os.rename("a.yaml", "b.yaml")
    assert not changes(saved, record(setup))
    write("2", "b.yaml")
    assert changes(saved, record(setup)) == ["the file a.yaml is no longer read", "the file b.yaml is new"]


def test_only_variables_that_the_script_asks_for_are_recorded(monkeypatch):
    def setup():
        assert dict(os.environ) == os.environ.copy() == {**os.environ} == dict(os.environ.items())
        monkeypatch.setenv("OWN", "1")
        in_library("tracker", "os.getenv('TRACKER_SESSION')")
        in_library("omegaconf", "os.getenv('INTERPOLATED')")
        return [
            os.getenv(name) for name in ("LORA_RANK", "RANK", "SLURM_JOB_ID", "OWN")
        ], "DEBUG_RUN" in os.environ

    monkeypatch.setenv("LORA_RANK", "8")
    assert record(setup).variables == {"INTERPOLATED": None, "LORA_RANK": "8", "DEBUG_RUN": None}


def test_ignored_change_is_named_until_it_is_applied(monkeypatch):
    saved = record(lambda: os.getenv("DECAY"))
    monkeypatch.setenv("DECAY", "0.5")
    now = record(lambda: None, saved=saved)
    assert changes(saved.after_resume(now, applied=False), now) == [
        "the environment variable DECAY was not set and is `0.5`"
    ]
    assert not changes(saved.after_resume(now, applied=True), now)


def test_requeue_changes_nothing_but_details_of_the_launch(monkeypatch):
    def job(number, rate=0.1, data="a"):
        monkeypatch.setenv("SLURM_JOB_ID", str(number))
        variables = {
            "OUT": f"runs/{number}",
            "HF_TOKEN": f"hf_{number}x",
            "URL": f"http://10.0.0.{number % 99}/{data}",
        }
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        names = ("run.yaml", f"{number}/run.yaml")
        write(f"out: runs/{number}\nlr: {rate}", *names)
        for name in names:
            os.utime(name, (1, 1))

        def setup():
            return [*map(os.getenv, variables), *(Path(name).read_text() for name in names)]

        return record(setup, "--api-key", f"key{number}", "--lr", str(rate), "--name", f"exp-{number}")

    saved = job(4711)
    for number in (4712, 4713):
        now = job(number)
        assert changes(saved, now) and not changes(saved, now, incidental=False)
        saved = saved.after_resume(now, applied=False)
    *certain, address = changes(saved, job(4714, 0.5, "b"), incidental=False)
    assert "--lr 0.5" in certain[0] and "variable URL" in address
    assert certain[1:] == [
        "the file run.yaml has changed",
        "the file 4711/run.yaml is no longer read",
        "the file 4714/run.yaml is new",
    ]


def test_model_aware_resume_notices_other_large_data(monkeypatch):
    def job(data):
        Path("tokens.bin").write_bytes(data)
        os.utime("tokens.bin", (1, 1))
        return record(lambda: in_library("numpy", "open('tokens.bin', 'rb').close()"))

    monkeypatch.setattr(mode, "_chosen", MODEL_AWARE)
    data = bytes(2 << 20)
    saved = job(data)
    assert not changes(saved, job(data)) and not changes(saved, job(data + b"more"), incidental=False)
    assert changes(saved, job(data[:-1] + b"x"), incidental=False) == ["the file tokens.bin has changed"]


def test_files_that_a_library_lists_for_itself_are_no_new_settings():
    def setup():
        in_library("tracker", "[open(f'runs/{name}').close() for name in os.listdir('runs')]")

    write("1", "runs/a.yaml")
    saved = record(setup)
    write("2", "runs/b.yaml")
    os.utime("runs/b.yaml", (1, 1))
    assert changes(saved, record(setup), incidental=True) == ["the file runs/b.yaml is new"]


def test_secrets_are_compared_but_not_kept(monkeypatch):
    def job(secret):
        variables = {"HF_TOKEN": secret, "DB": f"pg://me:{secret}@db", "EXTRA": f'{{"password": "{secret}"}}'}
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        arguments = (
            f"hub.token={secret}",
            "--api-key",
            f"{secret}=x",
            f"--db-pass={secret}",
            "--max-tokens",
            "5",
        )
        return record(lambda: [os.getenv(name) for name in variables], *arguments)

    saved = job("hunter2")
    found = changes(saved, job("hunter3"))
    assert len(found) == 4 and "hunter" not in f"{saved}{found}" and not changes(saved, job("hunter2"))
    assert saved.arguments[-1] == "5" and conceal_arguments(saved.arguments) == saved.arguments


def test_each_changed_argument_is_named_with_its_option():
    assert argument_changes(["--lr", "1", "-a", "--old", "-b"], ["--lr", "-2", "-a", "-b", "--new=1"]) == [
        "the arguments had `--lr 1` and have `--lr -2`",
        "the arguments no longer have `--old`",
        "the arguments now have `--new=1`",
    ]


def test_limit_on_files_is_reported_and_spares_settings(monkeypatch, capsys):
    monkeypatch.setattr(input_recorder, "MAX_FILES", 2)
    write("1", *(names := ["1.json", "2.json", "3.json", "4.json", "run.yaml"]))
    assert list(record(lambda: [Path(name).read_text() for name in names]).files) == [*names[:2], "run.yaml"]
    assert capsys.readouterr().err.count("will not notice") == 1


def test_no_patch_remains_even_below_a_later_one():
    def functions():
        return list(map(id, (builtins.open, io.open, os._Environ.__getitem__, os._Environ.__iter__)))

    before, later = functions(), Patches()
    record(
        lambda: (later.function(builtins, "open", lambda original, *args: original(*args)), later.spread())
    )
    later.remove()
    assert functions() == before


@pytest.mark.slow
def test_compiled_function_that_reads_a_variable_keeps_its_one_graph():
    graphs = []

    def scale(tensor):
        return tensor * float(os.environ.get("SCALE", "2"))

    compiled = torch.compile(scale, fullgraph=True, backend=lambda graph, _: graphs.append(graph) or graph)
    record(lambda: (torch.compiler.reset(), compiled(torch.ones(1))))
    assert compiled(torch.ones(1)) == 2 and len(graphs) == 1
