"""A rank's side of `benchmarks.support.stepped_job`."""

from __future__ import annotations

import json
import os
import socket
import sys

ANSWER_TIMEOUT_S = 1800.0


def end_turn(address: str, **report: object) -> None:
    """Send `report`, which has `rank` and `step`, and wait until the benchmark lets this rank continue."""
    sandbox = sys.modules.get("keepstep.transparent.sandbox")
    if sandbox is not None and sandbox.active():
        return  # a warm-up or a drill
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as benchmark:
        benchmark.settimeout(ANSWER_TIMEOUT_S)
        benchmark.connect(address)
        benchmark.send(json.dumps(report | {"pid": os.getpid()}).encode())
        benchmark.recv(1)
