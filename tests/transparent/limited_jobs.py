"""The jobs of test_memory_limits.py. They create cgroups and exhaust them, so run them only in its guest."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.support.cluster import Cluster

SCRIPT = Path(__file__).with_name("scripts") / "large_shards.py"
CGROUPS = Path("/sys/fs/cgroup")
GROWTH_FILE = Path("/run/growth")
WAIT_S = 600


class LimitedJob:
    """A job whose nodes each have a limit on an ancestor of their cgroup, as under Slurm and Kubernetes."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        (CGROUPS / "cgroup.subtree_control").write_text("+memory")

    def add_node(self, name: str, *, slots: int, limit_mib: int) -> None:
        task = CGROUPS / name / "step" / "task"
        task.mkdir(parents=True)
        (CGROUPS / name / "memory.max").write_text(f"{limit_mib}M")
        enter = f'echo $$ > {task}/cgroup.procs && exec "$@"'
        self.cluster.add(name, slots=slots, prefix=("sh", "-c", enter, "sh"))

    def wait_for(self, what: str, reached: Callable[[dict], object]) -> None:
        """Wait until the status has `reached` a condition, and assert that nothing is killed meanwhile."""

        def check() -> object:
            assert "oom_kill 0" in Path("/proc/vmstat").read_text(), "the kernel has killed a process"
            status = self.cluster.status()
            free_mib = [
                (int(limit.read_text()) - int(limit.with_name("memory.current").read_text())) >> 20
                for limit in CGROUPS.glob("*/memory.max")
            ]
            reasons = [(status[part] or {}).get("reason") for part in ("protection", "verification")]
            print(f"waiting for {what}: step {status['step']}, {free_mib} MiB free,", reasons, flush=True)
            assert not status["incidents"], "the job has had a recovery"
            return reached(status)

        self.cluster.wait_until(check, WAIT_S, what, poll_s=3)

    def train(self, steps: int) -> None:
        last_step = self.cluster.status()["step"] + steps
        self.wait_for(f"step {last_step}", lambda status: status["step"] >= last_step)


@contextlib.contextmanager
def limited_job(*, shard_mib: int, **shape: int) -> Iterator[LimitedJob]:
    script = [str(SCRIPT), str(shard_mib), str(GROWTH_FILE)]
    with Cluster(Path("/run/job"), script, **shape) as cluster:
        try:
            yield LimitedJob(cluster)
        finally:
            print(cluster.worker_logs(), cluster.last_output(), sep="\n", flush=True)


def is_mirrored(status: dict) -> bool:
    return (status["step"] or 0) > 3 and status["protection"]["on"]


def lacks_memory_for_mirror(status: dict) -> bool:
    return not status["protection"]["on"] and "host memory" in json.dumps(status["protection"])


def growing_script() -> None:
    """The mirrors fit in shared memory, but a drill does not. Later the script needs the mirrors' memory."""
    with limited_job(shard_mib=256, nodes=1, ranks_per_node=2, spares=1) as job:
        job.add_node("a", slots=3, limit_mib=2960)  # for three processes with PyTorch's CUDA build
        job.wait_for("the mirrors", is_mirrored)
        job.wait_for("a dropped drill", lambda status: "host memory" in json.dumps(status["verification"]))
        GROWTH_FILE.write_text("250")
        job.wait_for("a dropped mirror", lacks_memory_for_mirror)
        job.train(3)


def no_room_for_copies() -> None:
    """Each node has room for the other's mirror, but not also for a copy of its own shard."""
    with limited_job(shard_mib=768, nodes=2, ranks_per_node=1) as job:
        for name in "ab":
            job.add_node(name, slots=1, limit_mib=2350)
        job.wait_for("the mirrors", is_mirrored)
        job.train(3)


def no_room_for_mirrors() -> None:
    """Both ranks ask at once, and at most one mirror fits."""
    with limited_job(shard_mib=384, nodes=1, ranks_per_node=2) as job:
        job.add_node("a", slots=2, limit_mib=2200)
        job.wait_for("a refused mirror", lacks_memory_for_mirror)
        job.train(3)


JOBS = {job.__name__: job for job in (growing_script, no_room_for_copies, no_room_for_mirrors)}

if __name__ == "__main__":
    JOBS[sys.argv[1]]()
