"""What the kernel's log says moves a rank of a real job by the policy; the ledger says why, and the losses stay the same."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from keepstep.cli.main import run
from keepstep.client.job import ask, request
from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory
from tests.integration.jobs import DDP, HOT, reference
from tests.integration.nodes import Cluster, assert_ended_well, cluster, permit
from tests.integration.recovery.test_migration import HELD, moving
from tests.unit.monitor.sources import test_nvml

library = test_nvml.library  # a libnvidia-ml.so.1 of our own
HOT_GPU = test_nvml.WELL | {"temperature": 91}
POLICY = """
[[rule]]  # as the built-in one, but for the time that it must last
name = "temperature"
kind = "temperature"
over_limit = true
action = "migrate"
windows = 2
window_s = 3.0
quarantine = "slot"
"""


class Gpus:
    """Two GPUs on each node, as its file `gpus` says, and its kernel's log: its agent reads both."""

    def __init__(self, folder: Path, nodes: tuple[str, ...]) -> None:
        self.folder = folder
        for bus in ("0000:1a:00.0", "0000:3b:00.0"):
            (folder / "devices" / bus).mkdir(parents=True)
        self.settings = folder / "keepstep.toml"
        self.settings.write_text(
            f'[sources.kernel]\nfile = "kern.log"\ngpus = "{folder}/devices"\n'  # each in its agent's own folder
        )
        for node in nodes:
            (folder / node).mkdir()
            self.are(node, test_nvml.WELL, test_nvml.WELL)
            (folder / node / "kern.log").write_text(
                "[1.0] NVRM: Xid (PCI:0000:3b:00): 79, pid=7, of an earlier day\n"
            )

    def are(self, node: str, *gpus: dict[str, int]) -> None:
        lines = [f"gpus {len(gpus)}"]
        lines += [f"{gpu}.{name} {value}" for gpu, state in enumerate(gpus) for name, value in state.items()]
        draft = self.folder / node / "gpus.draft"
        draft.write_text("\n".join(lines) + "\n")
        draft.rename(self.folder / node / "gpus")

    def xid(self, node: str, bus: str, code: int) -> None:
        """A line that comes in two pieces, after another that is nobody's affair."""
        with (self.folder / node / "kern.log").open("a") as file:
            file.write(f"[12.3] usb 1-1: new device\n[12.4] NVRM: Xid (PCI:{bus}): {code}, pid=7, a ")
            file.flush()
            file.write("test\n")


def go_on_until(job: Cluster, folder: Path, reached: Callable[[], bool], what: str) -> None:
    """Training goes on meanwhile, no faster than a slow machine can follow."""
    step = min(job.step_of(rank) for rank in range(job.ranks)) + 1

    def there() -> bool:
        nonlocal step
        step += 1
        permit(folder, step)
        return reached()

    job.wait_until(there, 60.0, what, poll_s=0.15)


@pytest.mark.timeout(240)
def test_sick_gpus_lose_their_ranks_each_in_its_way_and_no_step(
    references: Path,
    tmp_path: Path,
    library: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One grows hot and dies later, one falls off the bus, one has an error in its memory; a fourth's script has a bug."""
    arguments = (*DDP, *HOT, "--step-s", "0.02")
    undisturbed = reference(references, arguments, 4)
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
        gpus.are("node0", test_nvml.WELL, HOT_GPU)
        job.wait_for_spares(["hot"] * 4)
        gpus.xid("node0", "0000:1a:00", 13)
        job.wait_until(lambda: job.status()["moves"], 60.0, "the policy's move")
        go_on_until(job, tmp_path, lambda: on_spare0(job) == {1}, "rank 1 to be elsewhere")
        go_on_until(job, tmp_path, lambda: 1 not in job.nodes["node0"].workers(), "its worker to have ended")
        gpus.are("node0", test_nvml.WELL, {"lost": 1})  # nobody's rank is there any more

        gpus.xid("node1", "0000:3b:00", 79)
        go_on_until(job, tmp_path, lambda: on_spare0(job) == {1, 2, 3}, "ranks 2 and 3 to be elsewhere")
        gpus.xid("node0", "0000:1a:00", 94)
        go_on_until(job, tmp_path, lambda: on_spare0(job) == {0, 1, 2, 3}, "rank 0 to be elsewhere")
        job.wait_until(lambda: "device-vanished" in decisions(job), 30.0, "the word on the dead GPU")
        permit(tmp_path, 1000)
        assert_ended_well(job, undisturbed, incidents=None)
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
    # The lost GPU's neighbour, rank 2, moved while it lived, perhaps within the incident of rank 3.
    lost = [(victim["rank"], victim["reason"]) for incident in incidents for victim in incident["victims"]]
    assert [rank for rank, _ in lost] == [3, 0], lost
    assert "xid 79 on gpu1 of node1, seen by kernel: NVRM: Xid (PCI:0000:3b:00): 79" in lost[0][1]
    # The guarantee counts each of them, as the hardware's, with what the machine had said.
    capsys.readouterr()
    assert run(["guarantee", "report", str(job.run.path), "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    total, count = report["total"], len(incidents)
    assert (total["failures"], total["resolved_supported"], total["rate_of_all"]) == (count, count, 1)
    assert report["causes"] == {"hardware": count}
    because = [one["because"] for one in report["incidents"]]
    assert because[0].startswith("nvml: temperature") and any("kernel: xid" in text for text in because[1:])


def on_spare0(job: Cluster) -> set[int]:
    return {row["rank"] for row in job.status()["workers"] if row["node"] == "spare0"} - {None}


def decisions(job: Cluster) -> dict[str, tuple[str, list[int], str]]:
    """What the policy did by each rule, to which ranks, and what is not used again."""
    notes = [note for note in job.ledger("note") if note["about"] == "policy"]
    return {note["rule"]: (note["did"], sorted(note["ranks"]), note["keep_out"]) for note in notes}


@pytest.mark.timeout(120)
def test_a_slow_machine_is_left_and_slow_data_is_not_run_away_from_twice(tmp_path: Path) -> None:
    policy = tmp_path / "policy.toml"
    policy.write_text(
        '[[rule]]\nname = "slow-rank"\naction = "migrate"\nsource = "straggler"\nkind = "slow_rank"\n'
        'severity = "warn"\nabove = 1.06\nquarantine = "slot"\ncure_s = 3600.0\n'  # as built in, but at once
    )
    small = ("--parallel", "ddp", "--width", "8", "--depth", "1", "--samples", "400000", *HOT)
    slow = ("--step-s", "0.15", "--slow", "slot1", "rank2")
    with moving(tmp_path, (*small, *slow), ranks=4, spares=2, options=("--policy", str(policy))) as job:
        job.ready("hot", 2)
        job.free()
        address = RunDirectory(job.run_dir).address()

        def seen(_: object) -> bool:
            node = ask(address, "/api/health")["nodes"]["node0"]
            there = [r for r in node["readings"] if r["kind"] == "slow_rank" and r["slot"] > 3]
            cured = any(r["device"] == "rank1" and r["value"] < 1.06 for r in there)
            return cured and any("is no better" in slot["verdict"] for slot in node["slots"].values())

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
def test_a_dry_run_writes_down_what_it_would_do_and_moves_nothing(tmp_path: Path) -> None:
    policy = tmp_path / "policy.toml"
    policy.write_text("dry_run = true\n")
    arguments = ("--parallel", "ddp", "--samples", "400", "--until", "12")
    with moving(tmp_path, arguments, ranks=2, spares=0, options=("--policy", str(policy))) as job:
        job.wait_for(lambda s: s["step"] >= HELD, "training")
        xid = {"node": "node0", "slot": 1, "source": "kernel", "kind": "xid", "severity": "critical"}
        for wrong, text in (
            (xid | {"code": "79"}, "code makes no sense"),
            (xid | {"node": "x"}, "no node x"),
        ):
            with pytest.raises(UsageError, match=text):
                request(RunDirectory(job.run_dir), "/api/signals", wrong)
        job.ask("signals", **xid, code=94)
        address = RunDirectory(job.run_dir).address()
        word = "would rebuild rank 1 (xid-suspect)"
        job.wait_for(
            lambda s: ask(address, "/api/health")["nodes"]["node0"]["slots"]["1"]["verdict"] == word, word
        )
        words = ("--node", "node0", "--gpu", "0", "--kind", "my-check", "--severity", "critical")
        job.told("health", "report", *words, "--detail", "fan 2 stands still")
        shown = " ".join(job.told("health").split())
        assert "report my-check gpu0: fan 2 stands still" in shown and word in shown
        job.free()
        ended = job.finish()
    assert ended.status == 0
    decided = [note for note in ended.ledger("note") if note["about"] == "policy"]
    assert [(note["did"], note["ranks"], note["dry_run"]) for note in decided] == [
        ("rebuild", [1], True),
        ("migrate", [0], True),
    ]
    assert not ended.ledger("incident_closed") and len(ended.ledger("generation")) == 1
