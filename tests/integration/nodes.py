"""Jobs over several nodes for the tests: a cluster on loopback addresses or in network namespaces, and its faults."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from keepstep.client.step_reports import Comparison, compare
from keepstep.config.addresses import Endpoint
from tests.integration.jobs import SCRIPT, Job
from tests.support import network as wires
from tests.support.cluster import Cluster, Node
from tests.support.needs import lacking
from tests.support.network import Network, NoNetworksError

# For networks beyond loopback a token must be given. Nothing here is a secret.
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
    """A running job: node0, node1, ... for ranks, spare0, ... for spares. In `network`, else on 127.0.0.N.

    `permitted`: pause at this step until `permit` says otherwise. `address`: of every node and the controller.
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
    """The job may go on to this step. Replaced at once, so that no reader sees half of it."""
    draft = folder / "permit.draft"
    draft.write_text(str(steps))
    draft.rename(folder / "permit")


def assert_ended_well(job: Cluster, undisturbed: Job, *, incidents: int | None = 1) -> Comparison:
    """Exit code 0 everywhere, bit for bit the undisturbed run, and no committed step was lost."""
    code = job.wait_for_exit()
    story = f"{job.last_output()}\n{job.worker_logs()}"
    assert code == 0, story
    comparison = compare(undisturbed.reports, job.reports())
    assert comparison.identical, f"{comparison.difference}\n{story}"
    closed = job.ledger("incident_closed")
    if incidents is not None:
        assert len(closed) == incidents, story
    for incident in closed:
        assert incident["steps_lost"] == 0, story
    return comparison


@contextlib.contextmanager
def network() -> Iterator[Network]:
    """Machines whose network can be cut. Ends the test, with the reason, where there can be none."""
    with contextlib.ExitStack() as made:
        try:
            found = made.enter_context(wires.network())
        except NoNetworksError as error:
            lacking("iproute2", str(error))
        yield found


__all__ = ["Cluster", "Network", "Node", "assert_ended_well", "cluster", "network", "permit"]
