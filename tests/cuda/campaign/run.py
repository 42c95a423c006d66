"""Run one job of the GPU profile, with default flags and a spare node, and check it against torchrun.

A job passes if it exits with code 0, every state equals the baseline's, it recovers once per fault, no
repeated step is said to differ, and the guarantee blames the script for nothing. The stub's faults of peers are on,
and only the campaign's own kills may cause one.
As an operator would, the campaign exchanges a node that has had a fault once its ranks have left.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from keepstep.core.accounting.classify import Cause
from keepstep.ledger.incidents import read_incidents
from keepstep.ledger.store import LedgerReader
from tests.chaos.campaign.run import LIMIT_S, POLL_S, read_results, read_steps, write_atomically
from tests.cuda.campaign.plan import (
    DEATHS,
    KILL_IN_TRANSFER,
    LOST_IN_COLLECTIVE,
    LOST_NODE,
    NODES,
    NVLINK,
    RANKS,
    RANKS_PER_NODE,
    STEPS_PER_EPOCH,
    WITH_BLOCKED_PEER,
    GpuFault,
    GpuJobPlan,
)
from tests.cuda.stub.build import prepend, take_violations
from tests.cuda.stub.peer_faults import NVML_MOCK, PeerFault, read_faults, switch_on
from tests.integration.jobs import keepstep
from tests.support.cluster import Cluster, Node
from tests.support.waiting import wait_until
from tests.transparent.harness.servers import prefork_socket

SCRIPTS = Path(__file__).parent / "scripts"
# Imported once for all workers, since a GPU job restarts many and they share few cores.
LIBRARIES = {
    "own_loop": (),
    "with_trainer": ("transformers.trainer",),
    "with_lightning": ("lightning", "hydra"),
    "with_megatron": ("torch._dynamo",),
}
# Megatron demands one hardware queue for tensor parallelism. It compiles with Triton, which the stub cannot run.
VARIABLES = {"with_megatron": {"CUDA_DEVICE_MAX_CONNECTIONS": "1", "TORCHDYNAMO_DISABLE": "1"}}
SETTLING_STEPS = 2
BLOCKING_S = 4.0  # from the end of a step until the peers of a stuck GPU wait for it
NOTICE_STEPS = 2  # an order is for a step that no rank has begun


class GpuCampaign:
    """One job. `totals` counts its faults, by cause those that lost no step, and the compared recoveries."""

    def __init__(
        self, plan: GpuJobPlan, folder: Path, totals: Counter[str], log: Callable[[str], object]
    ) -> None:
        self._plan = plan
        self._folder = folder
        self._totals = totals
        self._log = log
        self._command = (str(SCRIPTS / f"{plan.script}.py"), f"parallel={plan.parallel}")
        self._live: dict[str, Node] = {}
        self._faulty: set[str] = set()
        self._peer_faults = folder / "peer-faults"
        self._killed: set[int] = set()  # the processes whose deaths the campaign has injected
        self._job: Cluster

    def run(self) -> None:
        """Raise AssertionError if the job fails a check."""
        self._folder.mkdir(parents=True)
        fault_variables = switch_on(self._peer_faults) | {"PYTHONPATH": prepend("PYTHONPATH", NVML_MOCK)}
        with Cluster(
            self._folder,
            self._command,
            nodes=NODES,
            ranks_per_node=RANKS_PER_NODE,
            spares=RANKS_PER_NODE,
            environment=self._environment(self._folder) | fault_variables,
        ) as self._job:
            for _ in range(NODES):
                self._add_node(spare=False)
            self._settle()
            for fault in self._plan.faults:
                self._play(fault)
            last_step = self._step() + NOTICE_STEPS + 1
            write_atomically(self._folder / "last-step", str(last_step))
            assert self._job.wait_for_exit(LIMIT_S) == 0, self._job.last_output()
        self._check_peer_faults()
        self._check_recoveries()
        self._check_guarantee()
        self._compare(last_step)
        self._totals["faults of peers"] += len({fault.pid for fault in read_faults(self._peer_faults)})
        self._totals.update(count_comparisons(self._incidents()))

    def _environment(self, folder: Path) -> dict[str, str]:
        modules = ("torch.distributed.fsdp", "torch.distributed.tensor", *LIBRARIES[self._plan.script])
        return {
            "TEST_CAMPAIGN": str(folder),
            "TEST_PREFORK_SOCKET": prefork_socket(modules),
            "HF_HUB_OFFLINE": "1",
            **VARIABLES.get(self._plan.script, {}),
        }

    def _play(self, fault: GpuFault) -> None:
        began_s = time.monotonic()
        known = len(self._incidents())
        if fault.form == KILL_IN_TRANSFER:
            fault = self._with_neighbor(fault)
        self._totals.update(["faults", f"{fault.cause}: faults"])
        self._inject(fault)
        self._until(lambda: self._incidents()[known:], f"an incident for {fault}")
        self._settle()
        new = self._incidents()[known:]
        lost = sum(incident["steps_lost"] for incident in new)
        self._totals.update({"no step lost": not lost, f"{fault.cause}: no step lost": not lost})
        outcome = ", ".join(f"{incident['cause']} {incident['resolution']}" for incident in new)
        self._log(f"  {fault}: {outcome}, {lost} lost, {time.monotonic() - began_s:.0f} s")
        assert not any("inexact_reason" in incident for incident in new), new
        violations = take_violations(Path(os.environ["CUDA_STUB_DIR"]))
        assert not violations, violations
        self._check_peer_faults()
        if fault.form == KILL_IN_TRANSFER:
            self._check_blame(new[0], fault.rank)

    def _with_neighbor(self, fault: GpuFault) -> GpuFault:
        """Move a fault that needs a peer on its node, if earlier recoveries have left its rank alone."""
        nodes = {row["rank"]: row["node"] for row in self._job.status()["workers"] if row["rank"] is not None}
        ranks_on = Counter(nodes.values())
        shared = [rank for rank in (fault.rank, *nodes) if ranks_on[nodes[rank]] > 1]
        return replace(fault, rank=shared[0]) if shared else replace(fault, form="segmentation_fault")

    def _inject(self, fault: GpuFault) -> None:
        rows = {row["rank"]: row for row in self._job.status()["workers"] if row["rank"] is not None}
        node = self._live[rows[fault.rank]["node"]]
        self._faulty.add(node.name)
        forms = {fault.rank: fault.form}
        if fault.form == LOST_NODE:
            self._power_off(node)
            return
        if fault.form == NVLINK:
            forms = {rank: NVLINK for rank, row in rows.items() if row["node"] == node.name}
        elif fault.form == WITH_BLOCKED_PEER:
            forms = {fault.rank: "driver_error", fault.rank ^ 1: "full_launch_queue"}
        elif fault.form == LOST_IN_COLLECTIVE:
            forms = {fault.rank: "stuck_kernel"}
        pids = {rank: self._live[rows[rank]["node"]].workers()[rows[rank]["worker"]].pid for rank in forms}
        if fault.form in DEATHS:
            self._killed.add(pids[fault.rank])
        step = self._step() + NOTICE_STEPS
        if fault.form == "killed_loader_worker":
            # Late in an epoch, the worker has sent all its batches, and its death is no fault.
            step += -step % STEPS_PER_EPOCH
        for rank, form in forms.items():
            write_atomically(self._folder / f"fault-{pids[rank]}", f"{form} {step} {fault.place}")
        if fault.form == LOST_IN_COLLECTIVE:
            self._until(lambda: self._step() >= step, "the step of the fault")
            time.sleep(BLOCKING_S)
            self._power_off(node)

    # ---- the machines ----

    def _add_node(self, *, spare: bool) -> None:
        name = f"n{len(self._job.nodes)}"
        prefix = ("env", f"CUDA_STUB_NODE={name}")
        self._live[name] = self._job.add(name, slots=RANKS_PER_NODE, spare=spare, prefix=prefix)

    def _power_off(self, node: Node) -> None:
        del self._live[node.name]
        processes = node.processes()
        self._killed.update(process.pid for process in processes)
        node.kill(processes)
        node.agent.process.wait()
        shutil.rmtree(Path("/dev/shm", f"keepstep-{self._job.job}", node.name), ignore_errors=True)

    def _settle(self) -> None:
        """Wait until the job trains with all its copies and a healthy spare node."""
        self._until(self._is_calm, "the end of the recovery")
        in_use = {row["node"] for row in self._job.status()["workers"] if row["rank"] is not None}
        for name in (self._faulty & self._live.keys()) - in_use:
            self._live.pop(name).end()
        if self._live.keys() <= in_use:
            self._add_node(spare=True)
        target = self._step() + SETTLING_STEPS
        self._until(lambda: self._step() >= target and self._is_ready(), "a healthy job")

    # ---- the job's state ----

    def _is_calm(self) -> bool:
        status = self._job.status()
        is_open = (status["incident"] or {}).get("state") == "open"
        return status["state"] == "running" and not is_open and not status["moves"]

    def _is_ready(self) -> bool:
        status = self._job.status()
        spares = [
            row
            for row in status["workers"]
            if row["rank"] is None and row["state"] != "starting" and row["node"] in self._live
        ]
        is_protected = status["protection"]["on"] and not status["unkept_ranks"]
        return is_protected and len(spares) >= RANKS_PER_NODE and self._is_calm()

    def _incidents(self) -> list[dict]:
        return read_incidents(self._job.run.path)

    def _step(self) -> int:
        return max(read_steps(self._folder, RANKS))

    def _until(self, reached: Callable[[], object], what: str) -> None:
        wait_until(
            reached,
            LIMIT_S,
            what,
            poll_s=POLL_S,
            ended=lambda: self._job.controller.exit_code is not None,
            details=self._job.last_output,
        )

    # ---- the checks ----

    def _check_peer_faults(self) -> None:
        unsafe = unsafe_exits(read_faults(self._peer_faults), self._killed)
        assert not unsafe, f"Keepstep has ended a transfer: {unsafe}"

    def _check_blame(self, incident: dict, rank: int) -> None:
        """A kill in a transfer breaks the other rank of its node, whose slot must not suffer for that."""
        killed, *others = incident["victims"]
        assert (incident["cause"], killed["rank"]) == ("death", rank), incident
        assert all(victim["may_follow_peer"] for victim in others), incident
        notes = [entry.value() for entry in LedgerReader(self._job.run.ledger).entries()]
        counted = {note["worker"] for note in notes if note.get("about") == "slot_failure"}
        assert counted.isdisjoint(victim["worker"] for victim in others), incident

    def _check_recoveries(self) -> None:
        """A needless recovery loses no step, so only the count shows it."""
        reasons = [incident["reason"] for incident in self._incidents() if incident["cause"] != "migration"]
        assert len(reasons) == len(self._plan.faults), reasons

    def _check_guarantee(self) -> None:
        report = json.loads(keepstep("guarantee", "report", "--json", str(self._job.run.path)))
        blamed = [failure for failure in report["incidents"] if failure["cause"] == Cause.SOFTWARE]
        assert report["incidents"] and not blamed, blamed

    def _compare(self, last_step: int) -> None:
        variables = self._environment(self._folder / "baseline")
        compare_with_torchrun(self._folder, self._command, variables, RANKS, last_step)
        self._totals.update(jobs=1, identical=1)
        self._log(f"  identical: {last_step} steps")


def unsafe_exits(faults: Sequence[PeerFault], killed: Collection[int]) -> list[PeerFault]:
    """Return the faults of peers that no injected death explains."""
    return [fault for fault in faults if fault.cause != "signal" or fault.pid not in killed]


def count_comparisons(incidents: Sequence[dict]) -> Counter[str]:
    """Count the recoveries by what they have compared. The job has torchrun's weights, so any difference is false."""
    counts: Counter[str] = Counter()
    for incident in incidents:
        summary = incident.get("comparison", {})
        assert summary.get("result", "none") in ("none", "equal"), f"a false difference: {incident}"
        if incident["cause"] != "migration":
            compared = (
                "losses"
                if summary.get("loss_ranks")
                else "only batches"
                if summary.get("ranks")
                else "nothing"
            )
            counts.update(["recoveries", f"recoveries that compared {compared}"])
    return counts


def compare_with_torchrun(
    folder: Path, script: Sequence[str], variables: Mapping[str, str], ranks: int, last_step: int
) -> None:
    """Run a job's script in its subfolder `baseline`. Assert that all steps' weights and the saved files are equal."""
    baseline = folder / "baseline"
    baseline.mkdir(exist_ok=True)
    write_atomically(baseline / "last-step", str(last_step))
    # fmt: off
    command = [
        sys.executable, "-u", "-m", "torch.distributed.run", "--nproc-per-node", str(ranks),
        "--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1", *script,
    ]
    # fmt: on
    environment = {**os.environ, **variables, "GLOO_SOCKET_IFNAME": "lo"}
    environment["TORCHELASTIC_RUN_ID"] = "baseline"  # with -u, tests/prefork forks torchrun too
    done = subprocess.run(
        command, env=environment, cwd=baseline, capture_output=True, text=True, timeout=LIMIT_S + last_step
    )
    assert done.returncode == 0, f"the baseline failed:\n{done.stderr}"
    pairs = zip(read_results(baseline, ranks), read_results(folder, ranks), strict=True)
    for rank, (expected, actual) in enumerate(pairs):
        wrong = set(expected) ^ set(actual)
        assert not wrong, f"rank {rank} differs from the baseline at step {min(wrong)[0]}"
    for path in baseline.glob("storage/*"):
        saved = folder / path.relative_to(baseline)
        assert saved.read_bytes() == path.read_bytes(), f"{saved} differs from the baseline's"
