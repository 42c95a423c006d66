"""Simulated recovery scenarios and their transcripts.

`python -m tests.scenarios.cases --regenerate` rewrites all transcripts. Review the diff afterwards.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from keepstep.sim.cluster.cluster import Cluster
from keepstep.sim.cluster.scenario import Cue, Scenario

FOLDER = Path(__file__).resolve().parent
DDP3 = ("a", "a", "a")
HSDP4 = ("a", "b", "a", "b")
FSDP2 = ("a", "b")


def scripted(
    seed: int,
    shards: Sequence[str],
    *cues: Cue,
    spares: int = 1,
    steps: int = 5,
    nodes: int = 1,
    crowded: bool = False,
) -> Scenario:
    free = 0 if nodes == 1 or crowded else len(shards) + 1
    return Scenario(
        seed=seed,
        name="scripted",
        shards=tuple(shards),
        spares=spares,
        free_slots=free,
        nodes=nodes,
        steps=steps,
        cues=cues,
    )


def kill(worker: int | None, when: str) -> Cue:
    return Cue(line=when, kind="kill", worker=worker)


SCENARIOS: dict[str, tuple[str, Scenario]] = {
    "rank_dies_in_its_step": (
        "A rank is killed before the commit barrier. All ranks retry the step, and the spare receives "
        "the state.",
        scripted(39, DDP3, kill(2, "w1 has committed 3 steps")),
    ),
    "rank_dies_in_its_update": (
        "The only rank past the commit barrier dies during its update, so the step is retried.",
        scripted(225, DDP3, kill(1, "w1 passes the commit barrier of step 3")),
    ),
    "gate_is_passed_by_some": (
        "A rank dies after only some ranks passed the commit barrier. The others roll forward with "
        "their own gradients.",
        scripted(99, DDP3, kill(2, "w1 passes the commit barrier of step 3")),
    ),
    "rank_zero_dies": (
        "Rank 0 dies and is replaced like any other rank.",
        scripted(133, DDP3, kill(0, "w2 has committed 3 steps")),
    ),
    "rank_dies_in_the_last_gate": (
        "A rank is killed after the last step, while the others are exiting.",
        scripted(371, DDP3, kill(2, "w2 has committed 5 steps")),
    ),
    "two_ranks_die_at_once": (
        "Two ranks of different shards die together. One generation replaces both.",
        scripted(156, HSDP4, kill(0, "w1 has committed 3 steps"), kill(3, "*** kill w0"), spares=2),
    ),
    "second_rank_dies_during_recovery": (
        "A second rank dies while the incident's first generation is connecting.",
        scripted(
            92, DDP3, kill(1, "w0 has committed 3 steps"), kill(2, "controller: generation 1"), spares=2
        ),
    ),
    "spare_dies_while_parked": (
        "An idle spare dies and is replaced without a new generation.",
        scripted(40, DDP3, kill(None, "is idle, hot"), steps=14),
    ),
    "spare_dies_while_copying": (
        "The replacement dies during the state transfer, and its partial state is discarded.",
        scripted(
            116, DDP3, kill(1, "w0 has committed 3 steps"), kill(None, "receives the first byte"), spares=2
        ),
    ),
    "source_dies_while_serving": (
        "The source dies during the state transfer, and the other replica serves the state instead.",
        scripted(
            260, DDP3, kill(1, "w0 has committed 3 steps"), kill(0, "receives the first byte"), spares=2
        ),
    ),
    "collective_fails_and_nobody_dies": (
        "A connection breaks although no worker died. The same workers reconnect.",
        scripted(124, DDP3, Cue(line="w0 has committed 3 steps", kind="flaky", worker=1)),
    ),
    "stopped_rank_comes_back_fenced": (
        "A rank is stopped, fenced and replaced. When the old worker continues, it has no effect.",
        scripted(80, DDP3, Cue(line="w0 has committed 3 steps", kind="stop", worker=2)),
    ),
    "healthy_rank_is_suspected": (
        "A healthy rank is wrongly suspected and fenced. Its old generation commits no further steps.",
        scripted(44, DDP3, Cue(line="w0 has committed 3 steps", kind="suspect", worker=1)),
    ),
    "no_live_copy_is_left": (
        "The only holder of a shard dies. All ranks restart the script, and the rollback is reported.",
        scripted(24, FSDP2, kill(1, "w0 has committed 3 steps")),
    ),
    "rank_dies_in_setup": (
        "A rank dies before two steps are published, so all ranks restart.",
        scripted(294, DDP3, kill(1, "w1 connects as rank 1")),
    ),
    "no_spare_is_left": (
        "There is no spare, so a new worker starts in the freed slot and the job waits for it.",
        scripted(77, DDP3, kill(1, "w0 has committed 3 steps"), spares=0),
    ),
    "controller_crashes_during_recovery": (
        "The controller crashes right after deciding a recovery. Its successor announces the "
        "generation again.",
        scripted(
            16,
            DDP3,
            kill(1, "w0 has committed 3 steps"),
            Cue(line="controller: generation 1", kind="controller"),
        ),
    ),
    "node_is_lost": (
        "A node is lost with all its workers.",
        scripted(312, DDP3, Cue(line="w0 has committed 3 steps", kind="node"), spares=2, nodes=2),
    ),
    "network_of_a_node_is_cut": (
        "A node is partitioned and declared lost, and is fenced when it reconnects.",
        scripted(41, DDP3, Cue(line="w0 has committed 3 steps", kind="cut"), spares=2, nodes=2),
    ),
    "agent_is_restarted": (
        "An agent dies and restarts without affecting its workers.",
        scripted(
            77,
            DDP3,
            Cue(line="w0 has committed 4 steps", kind="agent"),
            spares=1,
            nodes=2,
            steps=8,
            crowded=True,
        ),
    ),
    "rank_dies_while_its_agent_is_away": (
        "A rank dies while its agent is down. The agent reports the exit after it restarts.",
        scripted(
            78,
            DDP3,
            Cue(line="w0 has committed 4 steps", kind="agent"),
            Cue(line="*** the agent of n1 dies", kind="kill", worker=2),
            spares=1,
            nodes=2,
            steps=8,
            crowded=True,
        ),
    ),
}


def transcript(name: str) -> str:
    """Run a scenario and return its description followed by its trace."""
    description, scenario = SCENARIOS[name]
    lines: list[str] = []
    cluster = Cluster(scenario, trace=lines)
    end = cluster.run()
    assert not cluster.cues, f"{name}: the cue {cluster.cues[0].line!r} never triggered"
    head = [
        description,
        f"{scenario.world_size} ranks (shards {' '.join(scenario.shards)}), {scenario.spares} spares, {scenario.steps} steps.",
        "",
    ]
    return "\n".join([*head, *lines, "", f"exit code {end.exit_code}"]) + "\n"


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.scenarios.cases")
    parser.add_argument("--regenerate", action="store_true", help="rewrite all transcripts")
    if not parser.parse_args(argv).regenerate:
        parser.print_help()
        return 2
    for name in SCENARIOS:
        (FOLDER / f"{name}.txt").write_text(transcript(name), encoding="utf-8")
    print(f"{len(SCENARIOS)} transcripts written")
    return 0


if __name__ == "__main__":
    sys.exit(main())
