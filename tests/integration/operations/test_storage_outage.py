"""Ranks are recovered while the storage of the run directory and the console hangs, or is over its quota."""

from __future__ import annotations

import errno
import os
import signal
import sys

import pytest

from tests.support.job import Job, free_port

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

# Each step lowers the weight by one, so the result shows a lost or repeated update.
SCRIPT = """
import os, time
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
torch.nn.init.zeros_(model.module.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
step = 0
is_over = torch.zeros(1)
while not is_over:
    model(torch.ones(1)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    step += 1
    print("step", step, flush=True)
    is_over = torch.tensor([float(os.access(os.environ["STOP_FILE"], os.F_OK))])
    dist.all_reduce(is_over)
    time.sleep(0.3)
print("updates missing:", round(step + model.module.weight.item()))
"""


@pytest.mark.parametrize(("outage", "nodes"), [("hang", 1), ("hang", 3), ("quota", 1)])
def test_killed_rank_is_recovered_and_its_spare_replaced(file_server, tmp_path, outage, nodes):
    client = file_server.mount("client")
    (tmp_path / "train.py").write_text(SCRIPT)
    calls = tmp_path / "loop-calls"
    job = Job(file_server.root / "run", client.path / "console", 150)
    environment = os.environ | {"STOP_FILE": str(tmp_path / "stop"), "KEEPSTEP_JOB_TOKEN": "t" * 32}
    command = [sys.executable, "-m", "tests.support.loop_calls", str(calls)]
    port = free_port()
    flags = f"--spares 1 --preload torch,torch._dynamo --drill-interval 0 --log-dir {client.path}/run"
    layouts = ["--standalone --nproc-per-node 2"]
    if nodes > 1:
        common = f"--nnodes {nodes} --nproc-per-node 1 --master-addr 127.0.0.1 --master-port {port}"
        layouts = [f"{common} --node-rank {number}" for number in range(nodes)]

    def workers(state):
        return [worker for worker in job.status()["workers"] if worker["state"] == state]

    def kill_rank_0():
        step = job.status()["published"]
        [victim] = [worker for worker in workers("playing") if worker["rank"] == 0]
        os.kill(victim["pid"], signal.SIGKILL)
        job.until(lambda: job.status()["published"] > step + 10, "further steps", poll_s=1)

    try:
        for layout in layouts:
            job.launch([*command, *f"run {flags} {layout} {tmp_path}/train.py".split()], environment)
        if nodes > 1:
            spare_node = f"agent --join 127.0.0.1:{port} --node spare --slots 1 --spare-node"
            job.launch([*command, *spare_node.split(), "--log-dir", str(client.path / "run")], environment)
        job.console = file_server.root / "console"
        job.until(lambda: "step 8" in job.output and workers("warm"), "training", poll_s=1)
        if outage == "hang":
            client.hang()
            kill_rank_0()
        else:
            client.fail(["create", "mkdir", "write"], errno.EDQUOT)
            kill_rank_0()
            job.until(lambda: workers("warm"), "a spare without a log", poll_s=1)
        client.resume()
        step = job.status()["published"] + 10
        job.until(lambda: f"step {step}\n" in job.output and workers("warm"), "output and a spare", poll_s=1)
        kill_rank_0()
        (tmp_path / "stop").touch()
        assert set(job.exit_codes()) == {0}, job.output
    finally:
        client.resume()
        for launcher in job.launchers:
            launcher.terminate()
        job.exit_codes()
    assert "updates missing: 0" in job.output and "2 incidents, 0 steps lost" in job.output, job.output
    assert not calls.read_text(), "\n".join(dict.fromkeys(calls.read_text().splitlines()))
