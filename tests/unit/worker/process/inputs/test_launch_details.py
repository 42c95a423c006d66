"""Which differences between two launches' texts are nobody's choice."""

import os
import socket
import time

import pytest

from keepstep.worker.process.inputs.launch_details import LaunchDetails

OLD = {"SLURM_JOB_ID": "4711", "SLURM_JOB_NAME": "val", "MASTER_PORT": "29500", "TMPDIR": "/local/a"}
NEW = {"SLURM_JOB_ID": "10023", "SLURM_JOB_NAME": "train", "MASTER_PORT": "30000", "TMPDIR": "/local/bc"}
NOW_S = time.time()


def stamps(form):
    return tuple(time.strftime(form, time.localtime(NOW_S - age_s)) for age_s in (80_000, 5))


# Some cases depend on the time, so none can be its own test id.
DETAILS = [
    ("runs/4711/out", "runs/10023/out"),
    ("SEED=4711", "SEED=10023"),
    ("--cache /local/a/hf", "--cache /local/bc/hf"),
    ("--master-port 1234", "--master-port 4321"),
    (
        '{"lr": 0.1, "main_process_ip": "a", "run_id": "calm-sea"}',
        '{"lr": 0.1, "main_process_ip": "b", "run_id": "red"}',
    ),
    ("gpu-a17 slots=8\ngpu-a18 slots=8", "gpu-a3 slots=8\ngpu-a120 slots=8"),
    ("http://10.0.0.7:8001/v1", "http://10.0.12.1:9002/v1"),
    ("tcp://gpu-a17:8001", "tcp://gpu-a3:9002"),
    ("WORK=/tmp/tmp.Xa3kQ9zzLp/data", "WORK=/tmp/tmp.bTTr0cWmyE/data"),
    ("WORK=/data/tmpab_cd12x/a", "WORK=/data/tmpqwertzui/a"),
    ("DB=pg://me:one@db/runs", "DB=pg://me:other@db/runs"),
    ('{"SessionToken": "a+b"}', '{"SessionToken": "c/d"}'),
    ("TAG=job-1001", "TAG=job-998"),
    ("ID=0b9e4a52-7c1d-4e0f-8a55-123456789012", "ID=f3a1c2d4-0000-4b6e-9d7f-aabbccddeeff"),
    ("NAME=exp-9f3a77c1", "NAME=exp-0be41d2a"),
    ("HF_TOKEN=hf_first", "HF_TOKEN=hf_other"),
    (f"started: {NOW_S - 9000:.3f}", f"started: {NOW_S:.6f}"),
    *map(
        stamps,
        ["exp_%Y%m%d_%H%M%S", "%Y-%m-%dT%H:%M:%S", "%F %T", "out/%F", "run-%m%d-%H%M", "%a %b %e %T UTC %Y"],
    ),
]
SETTINGS = [
    ("LR=0.1", "LR=0.001"),
    ("LR=0.4711", "LR=0.10023"),
    ("STEPS=29500", "STEPS=30000"),
    ("TOKENS=1000000000", f"TOKENS={round(NOW_S, -5):.0f}"),
    ("SPLIT=val", "SPLIT=train"),
    ("--model resnet18v2", "--model resnet50v2"),
    ("--model resnet18", "--model vgg16_bn"),
    ("DATA=crawl-2021-03-01", "DATA=crawl-2021-04-01"),
    ("DATA=/data/a", "DATA=/data/b"),
    ("OUT=runs/run1", "OUT=runs/run2"),
    ("SEED=12345678", "SEED=87654321"),
    ("revision: " + "9f3a77c1" * 5, "revision: " + "0be41d2a" * 5),
    ("batch_per_host: 8", "batch_per_host: 16"),
    ("from_scratch: true", "from_scratch: false"),
    ('{"eos_token": "</s>"}', '{"eos_token": "<|end|>"}'),
    ("max_time: 04:00:00", "max_time: 08:00:00"),
    ('{"out": "runs/4711", "lr": 0.1}', '{"out": "runs/10023", "lr": 0.01}'),
    ('{"out": "runs/4711"}', '{"out": "runs/10023", "clip": 1}'),
]


@pytest.fixture(autouse=True)
def _host(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "gpu-a3.cluster")


def launch(environment):
    return LaunchDetails(environment, "/project", time.time_ns())


@pytest.mark.parametrize(("old", "new"), DETAILS, ids=map(str, range(len(DETAILS))))
def test_details_of_the_launch_are_explained(old, new):
    assert launch(NEW).explain(old, new)
    assert launch(OLD).digest_without(old) == launch(NEW).digest_without(new) is not None


@pytest.mark.parametrize(("old", "new"), SETTINGS, ids=map(str, range(len(SETTINGS))))
def test_settings_are_not_explained(old, new):
    assert not launch(NEW).explain(old, new)
    assert launch(NEW).digest_without(new) is None or launch(OLD).digest_without(old) != launch(
        NEW
    ).digest_without(new)


@pytest.mark.parametrize(("old", "new"), [("x7k2m9qa", "plqzmwer"), ("9f3a77c1", "20481177")])
def test_random_id_may_look_like_a_word_or_a_number_by_chance(old, new):
    assert launch(NEW).explain(f"NAME={old}", f"NAME={new}")


def test_short_job_id_counts_only_in_a_name():
    details = launch({"JOB_ID": "8"})
    assert details.explain("OUT=runs/7 LAYERS=8", "OUT=runs/8 LAYERS=8")
    assert not details.explain("LAYERS=7", "LAYERS=8")


def test_only_an_empty_temporary_folder_is_a_detail(tmp_path):
    for name in ("empty", "data", "project/out"):
        (tmp_path / "scratch" / name).mkdir(parents=True)
    (tmp_path / "scratch/data/tokens").touch()
    os.utime(tmp_path / "scratch/data/tokens", (1, 1))
    details = LaunchDetails({}, f"{tmp_path}/scratch/project", time.time_ns())
    explained = []
    for name in ("empty", "data", "project/out", "missing"):
        details.note_path(path := f"{tmp_path}/scratch/{name}")
        explained.append(details.explain("/old/file", f"{path}/file"))
    assert explained == [True, False, False, False]
