"""An idle spare loads Inductor only if the ranks have loaded it with the same settings."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import os, sys
import torch._dynamo, torch._inductor.config as config
from keepstep.transparent.process.compiler_loading import load_compiler, publish_compiler_settings

publish_compiler_settings()
assert not load_compiler()
os.environ["TORCHINDUCTOR_EXAMPLE"], config.max_autotune = "1", True
if not os.fork():  # a rank
    import torch._inductor.compile_fx
    publish_compiler_settings()
    os._exit(0)
os.wait()
with config.patch(max_autotune=False):
    assert not load_compiler()
del os.environ["TORCHINDUCTOR_EXAMPLE"]
assert not load_compiler() and "torch._inductor.compile_fx" not in sys.modules
os.environ["TORCHINDUCTOR_EXAMPLE"] = "1"
assert load_compiler() and "torch._inductor.compile_fx" in sys.modules
"""

PRELUDE = """
import inspect, os, sys
from unittest import mock
import torch._dynamo, torch._inductor.config as config
from keepstep.transparent.process import compiler_loading

def run_rank(use):
    if not os.fork():
        use()
        compiler_loading.publish_compiler_settings()
        os._exit(0)
    assert os.wait()[1] == 0
"""

MODULE_PATHS = """
inspect.getmodule(compiler_loading.load_compiler.__code__)  # as the import of torch does in a worker
import torch._inductor.compile_fx
compiler_loading.publish_compiler_settings()
assert "tabnanny" not in sys.modules
import tabnanny
assert compiler_loading.load_compiler()
with mock.patch("os.path.realpath", wraps=os.path.realpath) as realpath:
    assert inspect.getmodule(tabnanny.check.__code__) is tabnanny
assert realpath.call_count == 0, realpath.call_count
"""

TRITON = """
import functools
import torch._inductor.compile_fx
from torch._inductor.runtime import triton_compat
if not triton_compat.HAS_TRITON:
    triton_compat.triton_key = functools.cache(str)

run_rank(lambda: None)
assert compiler_loading.load_compiler() and triton_compat.triton_key.cache_info().misses == 0
run_rank(triton_compat.triton_key)
assert compiler_loading.load_compiler() and triton_compat.triton_key.cache_info().misses == 1
"""

CPU_KERNEL = """
def use():
    assert torch.compile(lambda x: 2 * x + 1)(torch.ones(8)).sum() == 24

config.compile_threads = 1
run_rank(use)
assert compiler_loading.load_compiler()
compiler_loading.forget_removed_headers()
programs = []
sys.addaudithook(lambda event, args: event == "subprocess.Popen" and programs.append(args[1]))
use()
assert not [words for words in programs if "-E" in words or "openssl" in words], programs
"""


def run(script: str, segment_dir: Path) -> None:
    environment = {**os.environ, "KEEPSTEP_PAGE": str(segment_dir / "worker-0.page")}
    subprocess.run([sys.executable, "-c", script], env=environment, check=True)


@pytest.mark.slow
def test_inductor_is_loaded_only_with_the_settings_of_the_ranks(tmp_path: Path) -> None:
    run(SCRIPT, tmp_path)


@pytest.mark.extended
@pytest.mark.slow
def test_spare_resolves_the_paths_of_modules_that_are_newer_than_an_earlier_lookup(tmp_path: Path) -> None:
    run(PRELUDE + MODULE_PATHS, tmp_path)


@pytest.mark.extended
@pytest.mark.slow
def test_spare_hashes_triton_only_if_a_rank_has(tmp_path: Path) -> None:
    run(PRELUDE + TRITON, tmp_path)


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_prepared_spare_loads_a_cpu_kernel_without_preprocessing_its_header(tmp_path: Path) -> None:
    run(PRELUDE + CPU_KERNEL, tmp_path)
