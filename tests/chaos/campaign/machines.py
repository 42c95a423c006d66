"""The machines of one campaign job: they can be broken, and are then repaired or replaced as an operator would."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil

from keepstep.errors import KeepstepError
from keepstep.ledger.rundir import RunDirectory
from tests.chaos.campaign.plan import Fault, JobPlan
from tests.integration.nodes import NETWORK, network
from tests.support.cluster import Cluster, Node
from tests.support.disks import fill, tiny_disk
from tests.support.lanes import ROOT
from tests.support.network import Network

SCRIPTS = Path(__file__).parent / "scripts"
SPARES = 2
OPERATOR = "op"  # the host from which the controller is queried
OPTIONS = ("--takeover-timeout=4", "--max-restarts=1000", "--checkpoint-every=5s", "--drill-interval=15s")

Repair = Callable[[], None]


class Site:
    """A job with one rank or spare per node. Each node has a network namespace and a small disk."""

    def __init__(self, plan: JobPlan, folder: Path, net: Network, stack: contextlib.ExitStack) -> None:
        self._plan, self._folder, self._net, self._stack = plan, folder, net, stack
        self._disks = stack.enter_context(contextlib.ExitStack())  # unmounted after all processes have ended
        self._checkpoints = self._disks.enter_context(kept_disk(folder / "checkpoints"))
        script = SCRIPTS / ("aware.py" if plan.mode == "aware" else "plain.py")
        place = net.controller()
        net.add(OPERATOR)
        self.job = stack.enter_context(
            Cluster(
                folder,
                (str(script), "--parallel", plan.parallel, "--folder", str(folder)),
                nodes=plan.ranks,
                ranks_per_node=1,
                spares=SPARES,
                options=(*OPTIONS, "--checkpoint-dir", str(self._checkpoints)),
                # Drills are not forked, and import the modules that ranks inherit from the prefork server.
                environment={**NETWORK, "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ["PYTHONPATH"]])},
                **place,
            )
        )
        self.live: dict[str, Node] = {}
        self._copies: list[dict] = []
        for number in range(plan.ranks + SPARES):
            self._add_node(spare=number >= plan.ranks)

    def controller_dir(self) -> RunDirectory:
        """Return the run directory of the newest controller."""
        found = [path.parent for path in self._folder.glob("*/run/controller-*-*/ledger.sqlite")]
        newest = max(found, key=lambda path: int(path.name.split("-")[1]), default=None)
        return self.job.run if newest is None else RunDirectory(newest)

    def get(self, path: str):
        """Query the newest controller. Return None if it does not answer."""
        with contextlib.suppress(KeepstepError):
            if (address := self.controller_dir().address()) is not None:
                return self._net.ask(OPERATOR)(address, path)
        return None

    def has_all_copies(self) -> bool:
        """Return whether every rank has two backup nodes and, under FSDP, a mirror. Remember where they are."""
        self._copies = (self.get("/api/replicas") or {}).get("ranks", [])
        return len(self._copies) == self._plan.ranks and all(
            len(row["backup_nodes"]) == 2 and (row["mirror"] == "covered" or self._plan.parallel != "fsdp")
            for row in self._copies
        )

    def replace_lost_nodes(self) -> None:
        """Add spare nodes for those that have left. Call only while a controller answers."""
        self.live = {name: node for name, node in self.live.items() if node.agent.exit_code is None}
        if (address := self.controller_dir().address()) is not None:
            if address.url != self.job.url:
                self._remove_nodes_that_never_joined()
            self.job.url = address.url
            for _ in range(self._plan.ranks + SPARES - len(self.live)):
                self._add_node(spare=True)

    def _remove_nodes_that_never_joined(self) -> None:
        """They know only the previous controller's address, and would wait for it until their join timeout."""
        for node in list(self.live.values()):
            if "joined job" not in node.agent.output:
                self._power_off(node)

    def _add_node(self, *, spare: bool) -> None:
        name = f"n{len(self.job.nodes)}"
        address, prefix = self._net.add(name), self._net.inside(name)
        node = self.job.add(name, slots=1, spare=spare, address=address, prefix=prefix, start=False)
        node.folder.mkdir()
        self._disks.enter_context(kept_disk(node.run_dir))
        node.start()
        self.live[name] = node

    # ---- faults ----

    def inject(self, fault: Fault, status) -> tuple[Repair | None, Repair | None] | None:
        """Inject a fault. Return None if its target is gone already.

        Otherwise return what an operator does at once, and what is undone once training has resumed or the job
        waits for that.
        """
        if "controller" in fault.kind:
            return self._kill_controller(restart=fault.kind == "restart controller")
        if fault.kind == "fill checkpoint disk":
            return None, fill(self._checkpoints)
        row = next((row for row in status["workers"] if row["rank"] == fault.rank), None)
        name = row and (self._mirror_node(fault.rank) if fault.kind == "lose mirror" else row["node"])
        if (node := self.live.get(name)) is None:
            return None
        match fault.kind:
            case "kill worker" | "stop worker":
                if (worker := node.workers().get(row["worker"])) is None:
                    return None
                with contextlib.suppress(psutil.NoSuchProcess):
                    worker.send_signal(signal.SIGKILL if fault.kind == "kill worker" else signal.SIGSTOP)
                return None, lambda: resume([worker])
            case "restart agent" | "lose mirror":
                if node.agent.exit_code is not None:
                    return None
                node.agent.process.kill()
                node.agent.process.wait()
                return lambda: name in self.live and node.start(), None
            case "fill node disk":
                return None, fill(node.run_dir)
            case "kill node":
                self._power_off(node)
                return None, None
            case "freeze node":
                frozen = node.processes()  # a controller among them may outlive the agent
                node.stop()
                return None, lambda: resume([*frozen, *node.processes()])
            case "partition node":
                self._net.cut(name)
                return None, lambda: self._net.heal(name)
        raise ValueError(fault.kind)

    def _mirror_node(self, rank: int) -> str | None:
        """Return the node that holds the rank's mirror or, if it has none, a backup of its per-rank state."""
        row = next((row for row in self._copies if row["rank"] == rank), {})
        return row.get("mirror_node") or next(iter(row.get("backup_nodes", ())), None)

    def _power_off(self, node: Node) -> None:
        del self.live[node.name]
        node.kill([*node.processes(), *self._controllers_on(node)])
        node.agent.process.wait()
        # The machine's shared memory is gone too.
        shutil.rmtree(Path("/dev/shm", f"keepstep-{self.job.job}", node.name), ignore_errors=True)

    def _controllers_on(self, node: Node) -> list[psutil.Process]:
        """Return the elected controller if it runs on this node. It outlives a restart of the agent."""
        run = self.controller_dir()
        if run.path.parent == node.run_dir and (address := run.address()) is not None:
            with contextlib.suppress(psutil.NoSuchProcess):
                return [psutil.Process(address.pid)]
        return []

    def _kill_controller(self, *, restart: bool) -> tuple[Repair | None, None] | None:
        run = self.controller_dir()
        if run is self.job.run:
            self.job.controller.process.kill()
            self.job.controller.process.wait()
            return self.job.restart_controller if restart else None, None
        if (address := run.address()) is None:
            return None
        with contextlib.suppress(ProcessLookupError):
            os.kill(address.pid, signal.SIGKILL)  # its node restarts it
        return None, None


@contextlib.contextmanager
def site(plan: JobPlan, folder: Path) -> Iterator[Site]:
    """Start the job. Afterwards, end all its processes and remove its namespaces and disks."""
    with network() as net, contextlib.ExitStack() as stack:
        yield Site(plan, folder, net, stack)


@contextlib.contextmanager
def kept_disk(place: Path, mount: Callable = tiny_disk) -> Iterator[Path]:
    """Mount a small disk, and keep a copy of its files for debugging."""
    copy = place.with_suffix(".copy")
    try:
        with mount(place, "32m"):
            try:
                yield place
            finally:
                (place / "ballast").unlink(missing_ok=True)
                shutil.copytree(place, copy, symlinks=True)
    finally:
        if copy.exists():
            copy.replace(place)


def resume(processes: list[psutil.Process]) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.resume()
