"""The example of docs/guides/external-resources.md protects a client of a real server."""

from __future__ import annotations

import re
import shutil
import socketserver
import threading

import pytest

from tests.transparent.harness import JobDescription, Kill, assert_equivalent, run_baseline, run_protected
from tests.transparent.harness.drills import Drills, drill_results
from tests.transparent.harness.job import SCRIPTS
from tests.transparent.harness.launch import ROOT

TRAINING = """
import random, sys
from scoreboard import Client, ping
address = ("127.0.0.1", int(sys.argv[1]))
assert ping(address)

import torch
import torch.distributed as dist
from tests.transparent.scripts.marks import mark

dist.init_process_group("gloo")
client = Client(address) if dist.get_rank() == 0 else None
torch.manual_seed(0)
random.seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(24):
    optimizer.zero_grad()
    model(torch.randn(4, 4) * random.random()).square().mean().backward()
    optimizer.step()
    mark("stepped")
    if client is not None:
        if step == 17:
            client = Client(address)
        client.send(step)
"""


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        lines = self.server.lines
        for line in self.rfile:
            lines.append(line.decode().strip())
            self.wfile.write(line.split()[1] if b" " in line else b"%d" % lines.count("open"))


@pytest.fixture
def server():
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.lines = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("spares", [1, 0], ids=["spare", "restart-in-place"])
def test_the_server_notices_only_that_sessions_resume(tmp_path, server, spares):
    guide = (ROOT / "docs/guides/external-resources.md").read_text().partition("## External resources")[2]
    (tmp_path / "train.py").write_text(re.search(r"```python\n(.*?)```", guide, re.DOTALL)[1] + TRAINING)
    shutil.copy(SCRIPTS / "scoreboard.py", tmp_path)
    job = JobDescription(tmp_path / "train.py", [str(server.server_address[1])], spares=spares)
    baseline = run_baseline(tmp_path / "baseline", job)
    expected = server.lines
    server.lines = []

    kills = [Kill(14, ranks=(0,), at="stepped"), Kill(20, ranks=(0,), at="stepped")]
    outcome = run_protected(tmp_path / "protected", job, [Drills()] * spares + kills)

    assert_equivalent(baseline, outcome)
    assert [line for line in server.lines if line.startswith("resume")] == ["resume 1", "resume 2"]
    assert [line for line in server.lines if not line.startswith("resume")] == expected
    if spares:
        assert {note["result"] for note in drill_results(outcome.run_dir)} == {"passed"}
