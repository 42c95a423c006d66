"""Names with several addresses and nodes behind a translating router, with real agents on machines of their own."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.jobs import environment
from tests.integration.nodes import NETWORK, Network, cluster, network
from tests.support.needs import lacking
from tests.support.network import CONTROLLER, PORT, SUBNET

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

IDLE = "import time; time.sleep(300)"
INSIDE = "192.168.5.2"


@contextlib.contextmanager
def names(wires: Network, machine: str, lines: str) -> Iterator[None]:
    """What that machine's /etc/hosts holds: `ip netns exec` puts it in place."""
    folder = Path("/etc/netns") / wires.inside(machine)[-1]
    folder.mkdir(parents=True)
    try:
        (folder / "hosts").write_text(lines)
        yield
    finally:
        shutil.rmtree(folder)
        with contextlib.suppress(OSError):  # others have theirs there
            folder.parent.rmdir()


def on(wires: Network, machine: str, *command: str) -> None:
    subprocess.run([*wires.inside(machine), *command], check=True)


def hide(wires: Network, machine: str, nft: str, *, forwarded: int | None = None) -> str:
    """Put a machine behind a router that translates its address. Returns the one that others see.

    `forwarded`: the one port at which others reach it from outside.
    """
    outside = wires.add(machine)
    on(wires, machine, "ip", "addr", "del", f"{outside}/24", "dev", "eth0")
    on(wires, machine, "ip", "addr", "add", f"{INSIDE}/24", "dev", "eth0")
    on(wires, machine, "ip", "route", "add", f"{SUBNET}.0/24", "dev", "eth0")
    rule = f"ip saddr {INSIDE} snat to {outside}"
    chains = f"chain out {{ type nat hook postrouting priority 100; {rule}; }};"
    if forwarded is not None:
        rule = f"ip daddr {outside} tcp dport {forwarded} dnat to {INSIDE}"
        chains += f" chain in {{ type nat hook prerouting priority -100; {rule}; }};"
    table = f"table ip outside {{ {chains} }}"
    done = subprocess.run(
        [*wires.inside(machine), nft, "-f", "-"], input=table, text=True, capture_output=True
    )
    if "Could not process rule" in done.stderr:
        pytest.skip(f"this kernel translates no addresses: {done.stderr.strip()[:200]}")
    assert done.returncode == 0, done.stderr
    return outside


def test_an_agent_finds_the_one_address_of_a_name_at_which_the_controller_listens(tmp_path: Path) -> None:
    (script := tmp_path / "idle.py").write_text(IDLE)
    with (
        network() as wires,
        cluster(tmp_path, [str(script)], nodes=1, ranks_per_node=1, spare_nodes=0, network=wires) as job,
    ):
        other = f"{SUBNET}.200"
        on(wires, CONTROLLER, "ip", "addr", "add", f"{other}/24", "dev", "eth0")
        address = wires.add("named")
        with names(wires, "named", f"{other} meeting\n{wires.hosts[CONTROLLER]} meeting\n"):
            job.url = f"http://meeting:{PORT}"
            node = job.add("named", slots=1, address=address, prefix=wires.inside("named"))
            job.wait_until(
                lambda: node.agent is not None and "named takes part in job" in node.agent.said,
                30,
                "the agent",
            )


def test_a_node_behind_a_translating_router_is_refused_in_clear_words(tmp_path: Path) -> None:
    if (nft := shutil.which("nft")) is None:
        lacking("nftables", "a translating router needs the command `nft` (nftables)")
    (script := tmp_path / "idle.py").write_text(IDLE)
    with (
        network() as wires,
        cluster(tmp_path, [str(script)], nodes=1, ranks_per_node=1, spare_nodes=0, network=wires) as job,
    ):
        outside = hide(wires, "behind", nft)

        def join(*options: str) -> tuple[int, str]:
            agent = [sys.executable, "-m", "keepstep", "agent", "--join", job.url]
            done = subprocess.run(
                [*wires.inside("behind"), *agent, "--token-file", str(job.token_file), *options],
                env=job.environment, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False,
            )  # fmt: skip
            return done.returncode, done.stderr

        code, said = join("--node", "behind")
        assert code == 1
        assert f"no connection from here to {INSIDE}:" in said and f"(you come from {outside})" in said
        assert f"it says that others reach it at {INSIDE}:" in job.controller.said
        code, said = join("--advertise", outside)
        assert code == 2 and "outside address of a translating router (NAT) cannot serve" in said


def test_a_node_that_reaches_only_the_controller_of_node_0_and_not_node_0_is_told_so(tmp_path: Path) -> None:
    if (nft := shutil.which("nft")) is None:
        pytest.skip("a translating router needs the command `nft` (nftables)")
    (script := tmp_path / "idle.py").write_text(IDLE)
    with network() as wires:
        outside = hide(wires, "node0", nft, forwarded=PORT)
        wires.add("node1")

        def launch(node: int, *options: str) -> subprocess.Popen[str]:
            return subprocess.Popen(
                [
                    *(*wires.inside(f"node{node}"), sys.executable, "-m", "keepstep", "run", "--nnodes", "2"),
                    *("--node-rank", str(node), "--rdzv-endpoint", f"{outside}:{PORT}", *options),
                    *("--log-dir", str(tmp_path / f"run-{node}"), str(script)),
                ],
                env=environment(**NETWORK), cwd=tmp_path, stderr=subprocess.PIPE, text=True,
            )  # fmt: skip

        with launch(0, "--bind", f"{INSIDE}:{PORT}") as head, launch(1) as other:
            try:
                _, said = other.communicate(timeout=60)
                assert other.returncode == 2, said
                assert f"{outside}:{PORT} answers, but the agent of that machine is not reached" in said
                assert f"from here at {INSIDE}:" in said and "with --advertise ADDRESS" in said
            finally:
                other.kill()
                head.terminate()
            assert head.wait(60) == 143
