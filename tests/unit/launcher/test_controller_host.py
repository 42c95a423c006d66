"""A controller in a process of its own outlives the agent that started it: the next agent of that node looks after it."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from keepstep.config.auth import Trust
from keepstep.launcher.controller_host import ControllerHost
from keepstep.ledger.rundir import RunDirectory, write_private


@pytest.mark.parametrize(("folder", "ended"), [("controller-2-n", True), ("controller-2-other-n", False)])
def test_a_controller_that_an_earlier_agent_started_ends_with_this_node(
    tmp_path: Path, folder: str, ended: bool
) -> None:
    """After a restart of its agent, Ctrl-C on all nodes left it behind."""
    place = RunDirectory(tmp_path / folder)
    place.make()
    asleep = [sys.executable, "-c", "import time; time.sleep(60)", str(place)]
    with subprocess.Popen(asleep, start_new_session=True) as controller:
        try:
            place.publish_address("http://127.0.0.1:9", "j", "a-token-of-the-tests-only")
            address = json.loads(place.address_file.read_text())
            write_private(place.address_file, json.dumps({**address, "pid": controller.pid}))

            async def story() -> None:
                host = ControllerHost(Trust(token="a-token-of-the-tests-only", tls=None), lambda *_: None)
                host.adopt(tmp_path, "n")
                await host.end(over=False)

            asyncio.run(story())
            assert (controller.poll() is not None) == ended
        finally:
            controller.kill()
