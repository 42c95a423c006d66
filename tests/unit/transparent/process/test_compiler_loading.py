"""An idle spare loads Inductor only if the ranks have loaded it with the same settings."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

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


def test_inductor_is_loaded_only_with_the_settings_of_the_ranks(tmp_path: Path) -> None:
    environment = {**os.environ, "KEEPSTEP_PAGE": str(tmp_path / "worker-0.page")}
    subprocess.run([sys.executable, "-c", SCRIPT], env=environment, check=True)
