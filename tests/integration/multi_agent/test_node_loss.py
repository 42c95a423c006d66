"""Per-rank state is backed up on another node, so a job continues bit-identically after a node loss."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.peers.client import call
from keepstep.agent.workers import procfs
from keepstep.client.step_reports import compare
from keepstep.core.actions import Release
from keepstep.core.events import (
    BackupMissed,
    BackupRegained,
    FailureReported,
    Resumed,
    StateReceived,
    WorkerFinished,
)
from keepstep.wire.messages import PeerFetch
from tests.integration.jobs import DDP, SCRIPT, reference
from tests.support.step_reports import read_reports

pytestmark = pytest.mark.integration


def listening_addresses(pid: int) -> set[str]:
    """Return the addresses on which a process listens for TCP, in the hexadecimal format of /proc/net/tcp."""
    sockets = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        try:
            sockets.add(os.readlink(link))
        except OSError:
            continue
    found = set()
    for table in ("tcp", "tcp6"):
        for line in Path(f"/proc/{pid}/net/{table}").read_text().splitlines()[1:]:
            fields = line.split()
            if fields[3] == "0A" and f"socket:[{fields[9]}]" in sockets:
                found.add(fields[1].split(":")[0])
    return found


def is_fork_server(pid: int) -> bool:
    return procfs.environment(pid).get("KEEPSTEP_PAGE", "").endswith("/forkserver")


@pytest.mark.timeout(240)
def test_killed_nodes_rank_is_restored_exactly_from_its_backup_node(nodes: Any, references: Path) -> None:
    async def scenario() -> None:
        spec = {"script": str(SCRIPT), "args": (*DDP, "--step-s", "0.02"), "world_size": 2}
        async with nodes(**spec) as n:
            for number, node in enumerate(("a", "b", "c")):
                await n.add(node, f"127.0.0.{number + 2}", labels={"rack": node})
            assert n.hellos["b"].labels == {"rack": "b"} and n.hellos["b"].peer.startswith("127.0.0.3:")
            await n.start(a=[0], b=[1], c=[2])
            await n.announce(0, 1, fresh=True, store="a")
            with n.segment(1) as segment, n.segment(0) as other:
                await n.until(lambda: segment.published > 8, "8 steps")
                assert not any(isinstance(event, BackupMissed) for event in n.events)
                # A node's agent and workers listen only on that node's address.
                for node, address in (("a", "0200007F"), ("b", "0300007F")):
                    pids = [pid for pid in n.pids(node) if not is_fork_server(pid)]
                    assert [listening_addresses(pid) for pid in pids] == [{address}] * 2

                n.kill("b")
                await n.event(FailureReported, worker=0)
                # Read the newest state record from the dead node's segment, which a real node loss would
                # destroy.
                newest = next(record for record in segment.records() if record.kind == "gate")
                fetch = PeerFetch(what="record", rank=1, lineage=newest.lineage)
                peer = n.hellos["c"].peer
                backup = await call(peer, fetch, token=n.token, node="test", timeout_s=10)
                assert backup.data == newest.payload and backup.step == newest.step
                assert backup.worker == 1 and other.step in (newest.step, newest.step - 1)

            await n.announce(0, 2, lost="b", store="c")
            received = await n.event(StateReceived, worker=2)
            assert received.bit_exact and received.sources == (0,)
            await n.event(Resumed, worker=0, generation=1)
            await n.event(WorkerFinished, worker=0)
            await n.event(WorkerFinished, worker=2)

            baseline = reference(references, DDP, 2)
            comparison = compare(baseline.reports, read_reports(n.run_dir))
            assert comparison.identical, f"{comparison.difference}\n{n.logs()}"

    asyncio.run(scenario())


@pytest.mark.timeout(180)
def test_stopped_backup_node_delays_one_step_and_is_reported_once(nodes: Any) -> None:
    async def scenario() -> None:
        spec = {"script": str(SCRIPT), "args": ("--no-loader", "--until", "100000"), "world_size": 1}
        async with nodes(**spec) as n:
            for number, node in enumerate(("a", "b")):
                await n.add(node, f"127.0.0.{number + 2}")
            await n.start(a=[0])
            await n.announce(0, fresh=True, store="a")
            with n.segment(0) as segment:
                await n.until(lambda: segment.step > 10, "10 steps")
                n.agents["b"].send_signal(signal.SIGSTOP)
                missed = await n.event(BackupMissed, worker=0)
                assert missed.reason == "b did not acknowledge the backup within 0.2 s"
                step = segment.step
                await n.until(lambda: segment.step > step + 20, "steps without a backup node")
                n.agents["b"].send_signal(signal.SIGCONT)
                await n.event(BackupRegained, worker=0)
                assert [type(e) for e in n.events].count(BackupMissed) == 1
            await n.send("a", Release(workers=(0,)))

    asyncio.run(scenario())


@pytest.mark.timeout(180)
def test_commit_barrier_waits_for_the_backups_of_all_ranks(nodes: Any) -> None:
    async def scenario() -> None:
        spec = {"script": str(SCRIPT), "args": ("--no-loader", "--until", "100000"), "world_size": 2}
        async with nodes(**spec, record_ack_s=4.0) as n:
            for number, node in enumerate(("a", "b", "c")):
                await n.add(node, f"127.0.0.{number + 2}")
            await n.start(a=[0], b=[1])
            await n.announce(0, 1, fresh=True, store="a")
            with n.segment(0) as segment, n.segment(1) as other:
                await n.until(lambda: segment.step > 10, "10 steps")
                n.agents["c"].send_signal(signal.SIGSTOP)  # the backup node of rank 1
                stalled_s, step = 0.0, segment.step
                while stalled_s < 1.5:
                    await asyncio.sleep(0.1)
                    stalled_s, step = (stalled_s + 0.1, step) if segment.step == step else (0.0, segment.step)
                # Rank 0's backup node has acknowledged, but the commit barrier waits for the backups of all
                # ranks.
                assert other.step == step and not any(isinstance(event, BackupMissed) for event in n.events)
                await n.event(BackupMissed, worker=1)
                await n.until(lambda: segment.step > step, "the step without a backup node")
                n.agents["c"].send_signal(signal.SIGCONT)
            await n.send("a", Release(workers=(0, 1)))
            await n.send("b", Release(workers=(0, 1)))

    asyncio.run(scenario())
