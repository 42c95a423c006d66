"""A library that communicates outside the process groups is noticed once the script sets it up."""

import subprocess
import sys

import pytest

SCRIPT = """
from keepstep.transparent import library_limits
from keepstep.transparent.integrations import catalog

catalog.install()
from transformer_engine.pytorch import initialize_ub

import megatron.core

assert not library_limits.why_unprotected()
assert initialize_ub(8) == 8
print(library_limits.why_unprotected())
"""
DIST_MOE = """
from keepstep.transparent import library_limits
from keepstep.transparent.integrations import catalog

catalog.install()
from torchtitan.models.common.dist_moe.runtime import DistMoeRuntime

assert not library_limits.why_unprotected()
DistMoeRuntime()
print(library_limits.why_unprotected())
"""


@pytest.mark.slow
def test_transformer_engines_overlap_is_noticed_through_its_public_name(tmp_path):
    package = tmp_path / "transformer_engine" / "pytorch"
    (package / "module").mkdir(parents=True)
    (package / "module" / "base.py").write_text("def initialize_ub(size): return size")
    (package / "__init__.py").write_text("from .module.base import initialize_ub")
    (tmp_path / "megatron" / "core").mkdir(parents=True)
    reason = subprocess.check_output([sys.executable, "-c", SCRIPT], cwd=tmp_path, text=True, timeout=100)
    assert "communicates through Transformer Engine" in reason
    assert "omit --tp-comm-overlap" in reason


@pytest.mark.slow
def test_dist_moe_is_noticed_once_torchtitan_builds_its_runtime(tmp_path):
    package = tmp_path / "torchtitan" / "models" / "common" / "dist_moe"
    package.mkdir(parents=True)
    (package / "runtime.py").write_text("class DistMoeRuntime:\n    def __init__(self): pass")
    reason = subprocess.check_output([sys.executable, "-c", DIST_MOE], cwd=tmp_path, text=True, timeout=100)
    assert "omit DistMoeTransform" in reason
