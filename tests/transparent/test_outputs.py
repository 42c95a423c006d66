"""The script's output after the loss of a node's cache, behind a queue, and as a spare sees it after a resume."""

import signal

import pytest

from tests.support.cluster import Cluster
from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    run_baseline,
    run_protected,
)

SETUP = """
import logging, logging.handlers, os, queue, sys, time
{first}
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
"""
ROWS = """
from torch.utils.tensorboard import SummaryWriter

shared, hurry = sys.argv[1:]
rows = open(f"{shared}/rows-{rank}.csv", "a")
events = SummaryWriter(f"{shared}/events-{rank}")
records = queue.Queue()
logging.handlers.QueueListener(records, logging.FileHandler(f"{shared}/{rank}-{os.getpid()}.log")).start()
logging.getLogger("steps").addHandler(logging.handlers.QueueHandler(records))
for step in range(150):
    model(torch.randn(4)).sum().backward()
    optimizer.step()
    print(step, file=rows, flush=True)
    events.add_scalar("step", step, step)
    logging.getLogger("steps").warning(step)
    records.join()
    time.sleep(0 if os.path.exists(hurry) else 1)
"""
NEW_FOLDER = """
for step in range(12):
    model(torch.randn(4)).sum().backward()
    optimizer.step()
    if step == 2:
        os.makedirs("out", exist_ok=True)
"""


@pytest.mark.root
@pytest.mark.timeout(600)
@pytest.mark.parametrize("writes_late", [True, False])
def test_lost_node_is_exact_only_if_its_output_is_complete(tmp_path, file_server, writes_late):
    script = tmp_path / "train.py"
    script.write_text(SETUP.format(first="") + ROWS)
    shared = tmp_path / "shared"
    hurry = tmp_path / "hurry"
    switches = {"cache_s": 30, "stable_inodes": False, "write_back": writes_late, "flushes_at_close": False}
    clients = {name: file_server.mount(name, **switches) for name in ("first", "second", "spare")}
    command = [str(script), str(shared), str(hurry)]
    with Cluster(tmp_path, command, ranks_per_node=1, spares=1) as cluster:
        for name, client in clients.items():
            cluster.add(name, slots=1, spare=name == "spare", prefix=client.command_prefix(shared))
        rows = file_server.root / "rows-1.csv"
        cluster.wait_until(lambda: "recoveries are verified" in cluster.controller.output, 300, "the drills")
        node = cluster.node_of_rank(1)
        node.kill()
        clients[node.name].lose_power()
        hurry.touch()
        assert cluster.wait_for_exit(200) == 0, cluster.last_output()
        incident = cluster.ledger("incident_closed")[-1]
    if writes_late:
        assert not incident["bit_exact"]
        assert all(name in incident["inexact_reason"] for name in ("rows-1.csv", ".log", "tfevents")), (
            incident
        )
    else:
        assert incident["bit_exact"], incident
        steps = list(map(str, range(150)))
        assert rows.read_text().split() == steps
        (log,) = file_server.root.glob("1-*.log")
        assert list(dict.fromkeys(log.read_text().split())) == steps  # another thread's writes happen twice


def test_first_spare_after_a_resume_does_not_see_the_output(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        SETUP.format(first='if os.path.isdir("out"): raise FileExistsError("out")') + NEW_FOLDER
    )
    job = JobDescription(script, checkpoints=tmp_path / "checkpoints")
    baseline = run_baseline(tmp_path / "baseline", job)
    first = run_protected(tmp_path / "first", job, [Stop(4, number=signal.SIGTERM)])
    second = run_protected(tmp_path / "second", job, [Kill(9)], after=first)
    logs = [log.read_text() for log in second.folder.rglob("*.stderr")]
    assert logs and not [log for log in logs if "FileExistsError" in log]
    assert_continues(baseline, first, second)
