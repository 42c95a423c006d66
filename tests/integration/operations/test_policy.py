"""The health policy migrates ranks of a real job, records the reason in the ledger and preserves the losses."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from keepstep.cli.main import run
from keepstep.client.job import get_json, request
from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory
from tests.integration.jobs import DDP, HOT, reference
from tests.integration.nodes import Cluster, assert_matches_baseline, cluster, permit
from tests.integration.paused_job import HELD, paused_job
from tests.unit.monitor.sources import test_nvml

library = test_nvml.library  # fixture that builds a fake libnvidia-ml.so.1
HOT_GPU = test_nvml.HEALTHY | {"temperature": 91}
POLICY = """
[[rule]]  # the built-in rule with a shorter window
name = "temperature"
kind = "temperature"
over_limit = true
action = "migrate"
windows = 2
window_s = 3.0
quarantine = "slot"
"""


class Gpus:
    """Two fake GPUs per node. Each agent reads their state from the file `gpus`, and a fake kernel log."""

    def __init__(self, folder: Path, nodes: tuple[str, ...]) -> None:
        self.folder = folder
        for bus in ("0000:1a:00.0", "0000:3b:00.0"):
            (folder / "devices" / bus).mkdir(parents=True)
        self.settings = folder / "keepstep.toml"
        self.settings.write_text(
            f'[sources.kernel]\nfile = "kern.log"\ngpus = "{folder}/devices"\n'  # relative to each agent's working directory
        )
        for node in nodes:
            (folder / node).mkdir()
            self.set_state(node, test_nvml.HEALTHY, test_nvml.HEALTHY)
            (folder / node / "kern.log").write_text(
                "[1.0] NVRM: Xid (PCI:0000:3b:00): 79, pid=7, of an earlier day\n"
            )

    def set_state(self, node: str, *gpus: dict[str, int]) -> None:
        lines = [f"gpus {len(gpus)}"]
        lines += [f"{gpu}.{name} {value}" for gpu, state in enumerate(gpus) for name, value in state.items()]
        draft = self.folder / node / "gpus.draft"
        draft.write_text("\n".join(lines) + "\n")
        draft.rename(self.folder / node / "gpus")

    def xid(self, node: str, bus: str, code: int) -> None:
        """Append an unrelated line, then an Xid line in two writes."""
        with (self.folder / node / "kern.log").open("a") as file:
            file.write(f"[12.3] usb 1-1: new device\n[12.4] NVRM: Xid (PCI:{bus}): {code}, pid=7, a ")
            file.flush()
            file.write("test\n")


def train_until(job: Cluster, folder: Path, reached: Callable[[], bool], what: str) -> None:
    """Permit steps until `reached` is true, at a pace that a slow machine can follow."""
    step = min(job.step_of(rank) for rank in range(job.ranks)) + 1

    def advance() -> bool:
        nonlocal step
        step += 1
        permit(folder, step)
        return reached()

    job.wait_until(advance, 60.0, what, poll_s=0.15)


@pytest.mark.timeout(240)
def test_faulty_gpus_trigger_their_policy_actions_without_losing_steps(
    references: Path,
    tmp_path: Path,
    library: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One GPU overheats and disappears, one falls off the bus, one has application and memory Xids."""
    arguments = (*DDP, *HOT, "--step-s", "0.02")
    baseline = reference(references, arguments, 4)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)  # agents ignore faults of hidden GPUs
    gpus = Gpus(tmp_path, ("node0", "node1"))
    (tmp_path / "policy.toml").write_text(POLICY)
    with cluster(
        tmp_path,
        arguments,
        spares=4,
        permitted=6,
        options=("--policy", str(tmp_path / "policy.toml")),
        environment={
            "LD_LIBRARY_PATH": str(library),
            "FAKE_NVML": "gpus",
            "KEEPSTEP_CONFIG": str(gpus.settings),
        },
        agent_options=("--sources", "kernel,nvml"),
    ) as job:
        job.wait_for_step(5)
        gpus.set_state("node0", test_nvml.HEALTHY, HOT_GPU)
        job.wait_for_spares(["hot"] * 4)
        gpus.xid("node0", "0000:1a:00", 13)
        job.wait_until(lambda: job.status()["moves"], 60.0, "the policy's move")
        train_until(job, tmp_path, lambda: on_spare0(job) == {1}, "rank 1 to move")
        train_until(job, tmp_path, lambda: 1 not in job.nodes["node0"].workers(), "its worker to have ended")
        gpus.set_state("node0", test_nvml.HEALTHY, {"lost": 1})  # no rank uses this GPU any more

        gpus.xid("node1", "0000:3b:00", 79)
        train_until(job, tmp_path, lambda: on_spare0(job) == {1, 2, 3}, "ranks 2 and 3 to move")
        gpus.xid("node0", "0000:1a:00", 95)
        train_until(job, tmp_path, lambda: on_spare0(job) == {0, 1, 2, 3}, "rank 0 to move")
        job.wait_until(lambda: "device-vanished" in decisions(job), 30.0, "the decision on the lost GPU")
        permit(tmp_path, 1000)
        assert_matches_baseline(job, baseline, incidents=None)
        decided, incidents = decisions(job), job.ledger("incident_closed")
    assert decided == {
        "temperature": ("migrate", [1], "slot"),
        "xid-application": ("ignore", [], ""),
        "xid-lost": ("rebuild", [2, 3], "node"),
        "xid-suspect": ("rebuild", [0], "slot"),
        "device-vanished": ("quarantine", [], "node"),
    }
    assert (incidents[0]["resolution"], incidents[0]["victims"]) == ("moved", [])
    assert incidents[0]["steps_recomputed"] == 0
    assert "temperature 91 (limit 87) on gpu1 of node0, seen by nvml" in incidents[0]["reason"]
    # Rank 2, on the lost GPU's node, was migrated alive, possibly within rank 3's incident.
    lost = [(victim["rank"], victim["reason"]) for incident in incidents for victim in incident["victims"]]
    assert [rank for rank, _ in lost] == [3, 0], lost
    assert "xid 79 on gpu1 of node1, seen by kernel: NVRM: Xid (PCI:0000:3b:00): 79" in lost[0][1]
    # The guarantee report counts each warning as one hardware failure and cites the health signal.
    capsys.readouterr()
    assert run(["guarantee", "report", str(job.run.path), "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    total, count = report["total"], 1 + sum(bool(incident["victims"]) for incident in incidents)
    assert (total["failures"], total["resolved_supported"], total["rate_of_all"]) == (count, count, 1)
    assert report["causes"] == {"hardware": count}
    because = [one["because"] for one in report["incidents"]]
    assert because[0].startswith("nvml: temperature") and any("kernel: xid" in text for text in because[1:])


def on_spare0(job: Cluster) -> set[int]:
    return {row["rank"] for row in job.status()["workers"] if row["node"] == "spare0"} - {None}


def decisions(job: Cluster) -> dict[str, tuple[str, list[int], str]]:
    """Return the action, the affected ranks and the quarantine scope for each rule that fired."""
    notes = [note for note in job.ledger("note") if note["about"] == "policy"]
    return {note["rule"]: (note["did"], sorted(note["ranks"]), note["keep_out"]) for note in notes}


@pytest.mark.timeout(120)
def test_straggler_is_migrated_once_and_only_alerts_if_it_stays_slow(tmp_path: Path) -> None:
    policy = tmp_path / "policy.toml"
    policy.write_text(
        '[[rule]]\nname = "slow-rank"\naction = "migrate"\nsource = "straggler"\nkind = "slow_rank"\n'
        'severity = "warn"\nabove = 1.06\nquarantine = "slot"\ncure_s = 3600.0\n'  # the built-in rule without its delay
    )
    small = ("--parallel", "ddp", "--width", "8", "--depth", "1", "--samples", "400000", *HOT)
    slow = ("--step-s", "0.15", "--slow", "slot1", "rank2")
    with paused_job(tmp_path, (*small, *slow), ranks=4, spares=2, options=("--policy", str(policy))) as job:
        job.ready("hot", 2)
        job.resume()
        address = RunDirectory(job.run_dir).address()

        def seen(_: object) -> bool:
            node = get_json(address, "/api/health")["nodes"]["node0"]
            advance = [r for r in node["readings"] if r["kind"] == "slow_rank" and r["slot"] > 3]
            recovered = any(r["device"] == "rank1" and r["value"] < 1.06 for r in advance)
            return recovered and any("did not help" in slot["verdict"] for slot in node["slots"].values())

        job.wait_for(seen, "rank 1 as fast as the others, rank 2 as slow as before")
        job.process.send_signal(signal.SIGTERM)
        ended = job.finish()
    decided = [note for note in ended.ledger("note") if note["about"] == "policy"]
    moved = [note for note in decided if note["did"] == "migrate"]
    assert sorted((note["ranks"], note["slot"]) for note in moved) == [([1], 1), ([2], 2)]
    assert [(note["did"], note["uncured"], note["innocent"]) for note in decided if note not in moved] == [
        ("alert", 2, [["node0", 2]])
    ]
    assert [incident["cause"] for incident in ended.ledger("incident_closed")] == ["migration"] * 2


@pytest.mark.timeout(120)
def test_dry_run_records_decisions_without_acting(tmp_path: Path) -> None:
    policy = tmp_path / "policy.toml"
    policy.write_text('dry_run = true\n[[rule]]\nname = "typo"\naction = "drain"\nsource = "Prometheus"\n')
    arguments = ("--parallel", "ddp", "--samples", "400", "--until", "12")
    with paused_job(tmp_path, arguments, ranks=2, spares=0, options=("--policy", str(policy))) as job:
        job.wait_for(lambda s: s["step"] >= HELD, "training")
        xid = {"node": "node0", "slot": 1, "source": "kernel", "kind": "xid", "severity": "critical"}
        for wrong, text in (
            (xid | {"code": "79"}, "code has an invalid value"),
            (xid | {"node": "x"}, "no node x"),
        ):
            with pytest.raises(UsageError, match=text):
                request(RunDirectory(job.run_dir), "/api/signals", wrong)
        job.ask("signals", **xid, code=95)
        address = RunDirectory(job.run_dir).address()
        expected = "would rebuild rank 1 (xid-suspect)"
        job.wait_for(
            lambda s: get_json(address, "/api/health")["nodes"]["node0"]["slots"]["1"]["verdict"] == expected,
            expected,
        )
        words = ("--node", "node0", "--gpu", "0", "--kind", "my-check", "--severity", "critical")
        job.cli("health", "report", *words, "--detail", "fan 2 has stopped")
        shown = " ".join(job.cli("health").split())
        assert "report my-check gpu0: fan 2 has stopped" in shown and expected in shown
        job.resume()
        ended = job.finish()
    assert ended.status == 0
    assert f"{policy}:3: rule 'typo' is unreachable" in ended.output
    decided = [note for note in ended.ledger("note") if note["about"] == "policy"]
    assert [(note["did"], note["ranks"], note["dry_run"]) for note in decided] == [
        ("rebuild", [1], True),
        ("migrate", [0], True),
    ]
    assert not ended.ledger("incident_closed") and len(ended.ledger("generation")) == 1
