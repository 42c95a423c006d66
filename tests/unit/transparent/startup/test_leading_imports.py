"""A script may be forked only if nothing but harmless imports precedes its import of torch."""

import sys

import pytest

from keepstep.transparent.startup.leading_imports import NotForkableError, leading_imports

PROJECT = {
    "own_model.py": "import math\nfrom torch import nn\nprint()",
    "own_settings.py": "import os\nos.environ['OMP_NUM_THREADS'] = '4'",
    "own_cycle.py": "import own_cycle, json",
    "own_native.so": "",
    "own_package/__init__.py": "'Its docstring.'\n__version__ = '1'",
    "own_package/__main__.py": "from .plain import layers",
    "own_package/plain/layers.py": "import re, torch",
    "own_patching/__init__.py": "import own_settings",
    "own_patching/train.py": "import torch",
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, source in PROJECT.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(source)


def imports_of(folder, source):
    (folder / "train.py").write_text(source)
    words = source.split() if source.startswith("-m") else ["train.py"]
    return leading_imports([sys.executable, "-u", *words])


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import sqlite3, numpy as np\nimport torch.nn\nimport os\nos.chdir('/')", ["sqlite3", "numpy"]),
        ("from os import path\nfrom own_model import GPT\nimport own_settings", ["os", "math"]),
        ("import own_cycle, torch", ["json"]),
        ("-m own_package", ["re"]),
        ("-m own_package.plain.layers", ["re"]),
    ],
)
def test_imports_are_followed_until_torch(tmp_path, source, expected):
    assert imports_of(tmp_path, source) == expected
    assert not [name for name in sys.modules if name.startswith("own_")]


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("import os\nos.environ['MKL_CBWR'] = 'COMPATIBLE'\nimport torch", "line 2 of train.py"),
        ("import sys\nsys.path.insert(0, 'vendor')\nimport torch", "line 2 of train.py"),
        ("import sys\nsys.modules['triton'] = None\nimport torch", "line 2 of train.py"),
        ("import own_settings, torch", "line 2 of .*own_settings.py"),
        ("-m own_patching.train", "line 2 of .*own_settings.py"),
        ("import own_native, torch", "own_native is loaded before torch"),
        ("import psutil, torch", "psutil"),
        ("def main():\n    import torch", "line 1"),
        ("import own_missing, torch", "no module named own_missing"),
        ("import torch(", "cannot be followed"),
        ("import os", "does not import torch"),
    ],
)
def test_anything_else_before_torch_is_rejected(tmp_path, source, reason):
    with pytest.raises(NotForkableError, match=reason):
        imports_of(tmp_path, source)
