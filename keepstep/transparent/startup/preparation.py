"""The parts of a warm-up that need no rank, which a spare runs while it is idle. Must not import torch."""

from __future__ import annotations

import gc
import os
import sys
from typing import NoReturn

from keepstep.exit_codes import EXIT_WARMUP_FAILED
from keepstep.transparent.process import compiler_loading
from keepstep.worker.process.local_rank import cuda_driver_is_initialized
from keepstep.worker.process.output import print_own


class IdlePreparation:
    """A spare's preparation. Use it on the thread that waits for the rank."""

    def __init__(self) -> None:
        self._has_torch = self._is_loading = self._has_compiler = False

    def begin(self) -> None:
        """Call when the script needs its rank, before the spare reports that it is idle."""
        if self._is_loading:
            self._give_up("it needs the rank")
        self._has_torch = "keepstep.transparent.hooks" in sys.modules
        if self._has_torch:
            import keepstep.transparent.worker  # noqa: F401  (so that the warm-up need not)

            _index_libraries()

    def poll(self) -> None:
        """Call now and then while the spare is idle. Exits the process if that has made it unusable."""
        if not self._has_torch or self._has_compiler:
            return
        self._is_loading, had_driver = True, cuda_driver_is_initialized()
        try:
            self._has_compiler = compiler_loading.load_compiler()
        except Exception as error:
            self._give_up(f"{type(error).__name__}: {error}")
        self._is_loading = False
        if self._has_compiler:
            if cuda_driver_is_initialized() and not had_driver:
                self._give_up("it initializes the GPU driver")
            _index_libraries()
            print_own("keepstep: this spare has loaded Inductor")

    def end(self) -> None:
        """Call when the spare has its rank."""
        compiler_loading.forget_removed_headers()

    def _give_up(self, reason: str) -> NoReturn:
        compiler_loading.forbid_early_loading()
        text = f"cannot load Inductor early ({reason}): this spare exits, and later ones load it in their warm-up"
        print_own(f"keepstep: {text}")
        os._exit(EXIT_WARMUP_FAILED)


def _index_libraries() -> None:
    from keepstep.transparent.census.service import prepare  # imports torch

    prepare()
    if gc.isenabled():
        gc.collect()  # the objects created so far would otherwise trigger a full collection in the warm-up
