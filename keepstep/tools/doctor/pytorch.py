"""Check the PyTorch internals that Keepstep depends on, in a subprocess.

The CLI never imports PyTorch, so `keepstep.model_aware.torch_compat` runs the checks and prints JSON.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

from keepstep.tools.doctor.host import Check

MODULE = "keepstep.model_aware.torch_compat"


class TorchProbe:
    """Starts the subprocess immediately and collects it last, because importing PyTorch takes seconds."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", MODULE],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            env={**os.environ, "OMP_NUM_THREADS": "1"},
        )

    def checks(self, until_s: float) -> Iterator[Check]:
        """Yield the results, waiting at most until the monotonic time `until_s`."""
        began_s = time.monotonic()
        try:
            out, err = self._process.communicate(timeout=max(0.1, until_s - began_s))
        except subprocess.TimeoutExpired:
            self.close()
            fix = (
                f"the machine is busy, or its disk is slow; run this check separately: {sys.executable} -m "
                f"{MODULE}"
            )
            yield Check("torch", "warning", "PyTorch did not answer in time", fix)
            return
        try:
            answer: dict[str, Any] = json.loads(out.splitlines()[-1])
        except (ValueError, IndexError):
            last = (err.strip().splitlines() or [f"exit code {self._process.returncode}"])[-1]
            yield Check("torch", "failed", f"cannot be used: {last[:300]}", "reinstall PyTorch")
            return
        yield from _to_checks(answer)

    def close(self) -> None:
        """Kill the subprocess if it is still running."""
        if self._process.poll() is None:
            self._process.kill()
            self._process.communicate()


def _to_checks(answer: dict[str, Any]) -> Iterator[Check]:
    cuda = f", CUDA {answer['cuda']}" if answer["cuda"] else ", without CUDA"
    found = f"PyTorch {answer['torch']}{cuda}"
    fix = f"a self-test decides whether jobs are protected. For a tested version: pip install 'torch=={answer['supported']}.*'"
    yield Check("torch", "ok" if answer["tested"] else "warning", found, fix)
    if not answer["gloo"]:
        yield Check("gloo", "failed", "this PyTorch has no gloo", "install a PyTorch with gloo")
    missing = answer["missing"]
    count = len(answer["pieces"])
    if not missing:
        yield Check("torch internals", "ok", f"all {count} that Keepstep depends on are present and work")
    for piece in missing:
        what = f"{piece['name']} {piece['detail']} (for {piece['purpose']})"
        effect = answer["optional_features"].get(piece["purpose"], "jobs train unprotected")
        fix = f"{effect} with this PyTorch: install torch=={answer['supported']}.*"
        yield Check("torch internals", "warning" if piece["only_slows"] else "failed", what, fix)
