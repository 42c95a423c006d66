"""Helpers for multi-node jobs on loopback addresses or in network namespaces."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from keepstep.client.step_reports import RunComparison, compare
from keepstep.config.addresses import Endpoint
from tests.integration.jobs import SCRIPT, FinishedJob
from tests.support import network as wires
from tests.support.cluster import Cluster, Node
from tests.support.needs import skip_or_fail
from tests.support.network import Network, NetworkUnavailableError

# Addresses other than loopback require a token. This one is not a secret.
NETWORK = {"KEEPSTEP_JOB_TOKEN": "a-token-of-the-network-tests-only"}


@contextlib.contextmanager
def cluster(
    folder: Path,
    arguments: Sequence[str],
    *,
    nodes: int = 2,
    ranks_per_node: int = 2,
    spare_nodes: int = 1,
    spares: int = 0,
    permitted: int | None = None,
    options: Sequence[str] = (),
    environment: Mapping[str, str] | None = None,
    network: Network | None = None,
    agent_options: Sequence[str] = (),
    address: str | None = None,
) -> Iterator[Cluster]:
    """Yield a running job with ranks on node0, node1, ... and spares on spare0, spare1, ...

    Args:
        permitted: Pause at this step until `permit` raises the limit.
        network: The namespaces to run in. By default, nodes use 127.0.0.N.
        address: One address for all nodes and the controller.
    """
    if permitted is not None:
        permit(folder, permitted)
        arguments = (*arguments, "--permit", str(folder / "permit"))
    script = arguments if arguments and arguments[0].endswith(".py") else (str(SCRIPT), *arguments)
    place = {"bind": "127.0.0.1:0" if address is None else str(Endpoint(address, 0))}
    if network is not None:
        place = network.controller()
    with Cluster(
        folder,
        script,
        nodes=nodes,
        ranks_per_node=ranks_per_node,
        spares=spares,
        options=options,
        environment={
            "KEEPSTEP_FINGERPRINT": "1",
            **(NETWORK if network is not None else {}),
            **(environment or {}),
        },
        **place,
    ) as job:
        for name, spare in [(f"node{n}", False) for n in range(nodes)] + [
            (f"spare{n}", True) for n in range(spare_nodes)
        ]:
            own = address if network is None else network.add(name)
            inside = () if network is None else network.inside(name)
            slots = ranks_per_node if not spare else max(1, -(-spares // max(1, spare_nodes)))
            node = job.add(name, slots=slots, spare=spare, address=own, prefix=inside, start=False)
            node.start(*agent_options)
        yield job


def permit(folder: Path, steps: int) -> None:
    """Let the job run up to step `steps`. The permit file is replaced atomically."""
    draft = folder / "permit.draft"
    draft.write_text(str(steps))
    draft.rename(folder / "permit")


def assert_matches_baseline(
    job: Cluster, baseline: FinishedJob, *, incidents: int | None = 1
) -> RunComparison:
    """Assert exit code 0, results bit-identical to the baseline, and no lost committed steps."""
    code = job.wait_for_exit()
    logs = f"{job.last_output()}\n{job.worker_logs()}"
    assert code == 0, logs
    comparison = compare(baseline.reports, job.reports())
    assert comparison.identical, f"{comparison.difference}\n{logs}"
    closed = job.ledger("incident_closed")
    if incidents is not None:
        assert len(closed) == incidents, logs
    for incident in closed:
        assert incident["steps_lost"] == 0, logs
    return comparison


@contextlib.contextmanager
def network() -> Iterator[Network]:
    """Yield a network that can be partitioned. If namespaces are unavailable, end the test with the reason."""
    with contextlib.ExitStack() as stack:
        try:
            found = stack.enter_context(wires.network())
        except NetworkUnavailableError as error:
            skip_or_fail("iproute2", str(error))
        yield found


__all__ = ["Cluster", "Network", "Node", "assert_matches_baseline", "cluster", "network", "permit"]
