"""The server of `--preload` lets workers start normally where it cannot fork them."""

import asyncio
import os
import sys

import pytest

from keepstep.agent.workers.forkserver import ForkServer

# An unknown option gets the answer of a kernel without CONFIG_CHECKPOINT_RESTORE.
REFUSED = """
import runpy
from keepstep.worker.process import script_runner
script_runner._PR_SET_MM = 9999
runpy.run_module("keepstep.worker.forkserver", run_name="__main__")
"""


@pytest.mark.slow
def test_refused_prctl_is_reported_before_the_imports():
    server = asyncio.run(ForkServer.start([sys.executable, "-c", REFUSED], ["no_such_module"], os.environ))
    try:
        assert "PR_SET_MM_MAP" in asyncio.run(server.ready())
    finally:
        server.close()
