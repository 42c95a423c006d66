"""What becomes of a changed input, by its name. One rank records all the files of a test, and one warm-up reads them."""

from __future__ import annotations

import json
import os
import py_compile
import random
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from keepstep.transparent.sandbox.inputs.locations import FileOwner, owner_of
from tests.unit.transparent.sandbox.test_inputs import RANK, WARM_UP, any_site, listed, run  # noqa: F401

SETUP = """
    import importlib.util, json, mmap
    result = []
    holders = []
    for name, use in json.loads((BASE / "cases").read_text()):
        try:
            if use == "import":
                spec = importlib.util.spec_from_file_location(f"module_{len(result)}", os.path.abspath(name))
                module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
                sys.dont_write_bytecode = True
                spec.loader.exec_module(module)
                result.append(module.__doc__)
                continue
            with open(name, "rb") as file:
                result.append(file.read(5).decode().strip("'"))
                if use == "map":
                    holders.append(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))
        except FileNotFoundError:
            result.append(None)
"""
FIRST_ROUND = "process_inputs().reads.held.scan(with_children=False)"
SIZES_BYTES = {"small": 5, "large": (1 << 20) + 1}


class Case(NamedTuple):
    name: str
    size: str = "small"
    use: str = "read"  # or map, import
    change: str = "replace"  # or remove


def write(path: Path, text: str, size: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_name("draft")
    draft.write_text(repr(text))
    os.truncate(draft, SIZES_BYTES[size])
    draft.replace(path)


def outcomes(site, cases: list[Case]) -> dict[Case, str]:
    """Return for each case how a replacement treats the change."""
    folders = [f"case{number:04}" for number in range(len(cases))]
    paths = {case: site.cwd / folder / case.name for folder, case in zip(folders, cases, strict=True)}
    for case, path in paths.items():
        write(path, "old", case.size)
        path.with_name("neighbor").touch()
    (site.base / "cases").write_text(json.dumps([(str(path), case.use) for case, path in paths.items()]))
    assert set(run(site, RANK, SETUP, FIRST_ROUND)) == {"old"}
    time.sleep(0.02)  # file times are coarse
    for case, path in paths.items():
        if case.change == "remove":
            path.unlink()
        else:
            write(path, "new", case.size)
    texts, reported = run(site, WARM_UP, SETUP)
    all_listed, unverified = listed(site)
    named = {"reported": reported, "unverified": unverified, "listed": all_listed}
    found = {}
    for case, folder, text in zip(cases, folders, texts, strict=True):
        levels = (level for level, lines in named.items() if any(folder in line for line in lines))
        found[case] = next(levels, "supplied" if text == "old" else "silent")
    return found


TABLE = {
    Case("labels.txt"): "supplied",
    Case("labels.txt", change="remove"): "supplied",
    Case("model.py", use="import"): "supplied",
    Case("tokens.bin", "large"): "reported",
    Case("tokens.bin", "large", change="remove"): "reported",
    Case("tokens.bin", use="map"): "reported",
    Case("samples-0.pt", "large"): "reported",
    Case("wandb/tokens.bin", "large"): "reported",
    Case(".cache/tokens.bin", "large"): "reported",
    Case("secrets/tokens.bin", "large"): "reported",
    Case("site-packages/losses.py", use="import"): "reported",
    Case("python-packages/tokens.bin", "large", "map"): "reported",
    Case("site-packages/tokens.bin", "large"): "reported",
    Case("lib/python3/tokens.bin", "large"): "reported",
    Case("lib/python3/model.py", use="import"): "reported",
    Case("secrets/tokens.bin", "large", "map"): "reported",
    Case("train.yaml", "large", "map"): "reported",
    Case("tokens.lock", "large"): "reported",
    Case("x-packages/labels.txt"): "supplied",
    Case("kv_cache/attention.py", use="import"): "supplied",
    Case("answer_key.json"): "unverified",
    Case("secrets/keys.py", use="import"): "unverified",
    Case("labels.lock"): "unverified",
    Case(".cache/tokens.bin", "large", change="remove"): "unverified",
    Case("train-0.pt", "large", "map"): "unverified",
    Case("train.yaml", use="map"): "unverified",
    Case("train-0.pt", "large"): "listed",
    Case("literature.pt", "large"): "listed",
    Case("last.ckpt"): "listed",
}


@pytest.mark.slow
def test_each_change_has_the_outcome_in_the_table(any_site):  # noqa: F811
    assert outcomes(any_site, list(TABLE)) == TABLE


FOLDERS = """data x-packages site-packages dist-packages librispeech lib lib/python3.11 usr/share etc run proc dev/shm .git
    .cache cache hub_cache cache-1 __pycache__ .triton torchinductor_ann wandb secrets .ssh credentials keepstep tmp
    checkpoint-100 models logs .hidden données""".split()  # noqa: SIM905
STEMS = """tokens answer_key train-0 literature metamath cookie_recipes config trainer_state last model cache-1f
    _remote_module_x events.out.tfevents id_rsa""".split()  # noqa: SIM905
CHECKPOINT_SUFFIXES = (".pt", ".safetensors", ".pkl", ".npz")
SUFFIXES = (
    "",
    ".bin",
    ".json",
    ".yaml",
    ".py",
    ".pyc",
    ".so",
    ".lock",
    ".token",
    ".env",
    ".pem",
    *CHECKPOINT_SUFFIXES,
)
SITUATIONS = [
    (size, use, change)
    for size, use in [
        ("small", "read"),
        ("large", "read"),
        ("small", "map"),
        ("large", "map"),
        ("small", "import"),
    ]
    for change in ("replace", "remove")
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 6))]
)
def test_no_name_makes_a_change_silent(any_site, seed):  # noqa: F811
    draw = random.Random(seed)
    cases = {}
    for folder in FOLDERS:
        for size, use, change in SITUATIONS:
            parts = [folder, *draw.sample(FOLDERS, draw.randrange(2))]
            draw.shuffle(parts)
            name = draw.choice(STEMS) + (".py" if use == "import" else draw.choice(SUFFIXES))
            cases[Case("/".join([*parts, name]), size, use, change)] = None
    found = outcomes(any_site, list(cases))
    assert [case for case, outcome in found.items() if outcome == "silent"] == []
    # Only these keep the label `bit_exact`, because the restore compares the tensors that were loaded from them.
    for case in (case for case, outcome in found.items() if outcome == "listed"):
        assert case.name.endswith(CHECKPOINT_SUFFIXES) and case.use == "read", case
    for case in (case for case in cases if (case.use, case.change) == ("map", "replace")):
        assert found[case] in ("reported", "unverified"), case


@pytest.mark.parametrize(
    ("path", "owner"),
    [
        ("/librispeech/train.bin", FileOwner.USER),
        ("/usr/library/train.bin", FileOwner.USER),
        ("/run/media/ann/train.bin", FileOwner.USER),
        ("/dev/shm/torch_data/train.bin", FileOwner.USER),
        ("/usr/share/job/train.bin", FileOwner.USER),
        ("/etc/job/train.yaml", FileOwner.USER),
        ("/etc/hostname", FileOwner.SYSTEM),
        ("/lib64/table.bin", FileOwner.SYSTEM),
        ("/volume/hub/refs/main", FileOwner.LIBRARY_CACHE),
        ("/volume/compiled/kernel.json", FileOwner.RUNTIME),
        pytest.param(pytest.__file__, FileOwner.INSTALLATION, id="installed"),
    ],
)
def test_only_directories_that_are_really_in_use_have_another_owner(path, owner, monkeypatch):
    monkeypatch.setenv("HF_HUB_CACHE", "/volume/hub")
    monkeypatch.setenv("TRITON_CACHE_DIR", "/volume/compiled")
    assert owner_of(path, "/usr/share/job") is owner


@pytest.mark.slow
def test_bytecode_that_the_first_import_renews_is_no_changed_input(any_site):  # noqa: F811
    module = any_site.cwd / "edited.py"
    module.write_text("VALUE = 1")
    py_compile.compile(str(module))
    module.write_text("VALUE = 200")
    time.sleep(0.02)  # file times are coarse
    setup = """
        sys.dont_write_bytecode = False
        sys.path.insert(0, os.getcwd())
        from edited import VALUE as result
    """
    assert run(any_site, RANK, setup) == 200
    assert run(any_site, WARM_UP, setup) == (200, [])
    assert not any(listed(any_site))
