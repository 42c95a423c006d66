"""Take the README's screenshot of the dashboard: python -m tests.browser.screenshot docs/dashboard.png

An unmodified script trains on a fabric of network namespaces, which needs root. One rank is killed. Then an uplink
loses packets, and the health policy migrates a rank away from it. A second file name gets the dark scheme.
"""

from __future__ import annotations

import os
import signal
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from PIL import Image

from keepstep.cli.output import echo
from keepstep.tools.local_job import stoppable
from tests.browser.chromium import Chromium
from tests.browser.dashboard import Dashboard, printed_url
from tests.integration.nodes import NETWORK
from tests.support.cluster import Cluster
from tests.support.fabric import Fabric, fabric

SCRIPT = Path(__file__).resolve().parents[2] / "examples" / "transparent" / "gpt.py"
JOB = "tiny-gpt"
HOSTS = ("node0", "node1", "node2", "head")  # two on each leaf; the controller runs on head
PHASE_STEPS = 40
TIMEOUT_S = 240.0


def train(job: Cluster) -> None:
    """Wait for some steps and a spare."""
    step = job.step_of(0) + PHASE_STEPS
    echo(f"Training until step {step}, with a spare")
    job.wait_until(
        lambda: job.step_of(0) >= step and "warm" in job.spares(), TIMEOUT_S, "steps and a spare", poll_s=1
    )


def disturb(network: Fabric, job: Cluster) -> None:
    """Kill rank 0, and make rank 1 leave a lossy link."""
    train(job)
    job.wait_until(lambda: job.status()["verification"]["verified"], TIMEOUT_S, "the drills", poll_s=1)
    os.kill(next(row["pid"] for row in job.status()["workers"] if row["rank"] == 0), signal.SIGKILL)
    train(job)
    victim = job.node_of_rank(1)
    echo(f"Dropping packets of {victim.name} until rank 1 migrates")
    network.lose(network.uplink(victim.name), 0.02)
    job.wait_until(lambda: job.node_of_rank(1) is not victim, TIMEOUT_S, "the migration", poll_s=1)
    train(job)


def photograph(job: Cluster, files: Sequence[Path]) -> None:
    with Chromium(job.folder / "chromium") as chromium:
        page = Dashboard(chromium, printed_url(lambda: job.controller.output))
        for part in (".chart a.mark", ".nodes .badge", "#guarantee dl", ".fabric .suspect"):
            page.wait_for(part)
        page.click(".tabs button:nth-child(4)")  # loss
        chromium.evaluate("document.activeElement.blur(); scrollTo(0, 0)")
        for file, scheme in zip(files, ("light", "dark"), strict=False):
            chromium.call("Emulation.setScrollbarsHidden", hidden=True)
            chromium.emulate(1600, 1000, scheme)
            chromium.screenshot(file)
            Image.open(file).convert("RGB").quantize(256, Image.Quantize.MEDIANCUT).save(file, optimize=True)


def main(files: Sequence[Path]) -> None:
    with (
        stoppable(),
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch,
        fabric(HOSTS, offload=False) as network,
    ):
        topology = network.write_topology(Path(scratch) / "topology.txt")
        with Cluster(
            Path(scratch),
            (str(SCRIPT), "--steps", "4000"),
            ranks_per_node=1,
            spares=1,
            options=("--job", JOB, "--net-monitor", "--net-topology", str(topology)),
            environment=NETWORK,
            **network.controller_on("head"),
        ) as job:
            job.job = JOB
            for name in HOSTS[:3]:
                place = {"address": network.hosts[name], "prefix": network.inside(name)}
                spare = name == "node2"
                job.add(name, slots=1 + spare, spare=spare, start=False, **place).start("--sources", "none")
            disturb(network, job)
            network.call("head", photograph, job, files)


if __name__ == "__main__":
    main([Path(name) for name in sys.argv[1:]])
