"""A rank of the baseline that `keepstep prove` runs under torchrun. It only adds hooks that write digests.

Its arguments are the folder for the digests, and the script's command line as JSON.
"""

from __future__ import annotations

import atexit
import json
import sys

from keepstep.transparent.startup.bootstrap import after_torch_import
from keepstep.worker.process import script_runner


def main(folder: str, command: str) -> None:
    def record() -> None:
        from keepstep.transparent.tensors.digests import CallRecorder
        from keepstep.worker.tensors.wrappers import track_ddp_wrappers

        track_ddp_wrappers()
        atexit.register(CallRecorder(folder).write)

    # A script may set variables before it imports torch.
    after_torch_import(record)
    script_runner.run([sys.executable, "-u", *json.loads(command)])


if __name__ == "__main__":
    main(*sys.argv[1:])
