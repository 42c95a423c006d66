"""A restarted agent adopts the controller process that its predecessor started."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from keepstep.config.auth import Credentials
from keepstep.launcher.controller_host import ControllerHost
from keepstep.ledger.rundir import RunDirectory
from keepstep.system import private_files


@pytest.mark.parametrize(("folder", "ended"), [("controller-2-n", True), ("controller-2-other-n", False)])
def test_adopted_controller_stops_with_its_node(tmp_path: Path, folder: str, ended: bool) -> None:
    """Regression: after an agent restart, Ctrl-C on all nodes left the controller running."""
    place = RunDirectory(tmp_path / folder)
    place.make()
    asleep = [sys.executable, "-c", "import time; print(flush=True); time.sleep(60)", str(place)]
    with subprocess.Popen(asleep, start_new_session=True, stdout=subprocess.PIPE) as controller:
        try:
            controller.stdout.readline()  # Popen can return before /proc shows the command line
            place.publish_address("http://127.0.0.1:9", "j", "a-token-of-the-tests-only")
            address = json.loads(place.address_file.read_text())
            private_files.replace(place.address_file, json.dumps({**address, "pid": controller.pid}))

            async def scenario() -> None:
                host = ControllerHost(
                    Credentials(token="a-token-of-the-tests-only", tls=None), lambda *_: None
                )
                await host.adopt(tmp_path, "n")
                await host.end(over=False)

            asyncio.run(scenario())
            assert (controller.poll() is not None) == ended
        finally:
            controller.kill()
