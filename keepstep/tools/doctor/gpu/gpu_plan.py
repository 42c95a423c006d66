"""Decide the sizes of the GPU test's jobs, which of them share GPUs, and how many may run at once. No I/O."""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.platforms.gpu_sharing import must_share

MIN_RANKS = 2
HSDP_RANKS = 4  # two replicas of two shards
STATE_MB = 1000
TIMED_STEPS = 40
# Ranks on one GPU take turns and talk through sockets, so their steps are slow, and their times say nothing.
SHARED_STATE_MB = 50
SHARED_TIMED_STEPS = 2
WARM_UP_STEPS = 12  # DDP synchronizes in its first ten steps

# A worker spins while it waits for its GPU, but the jobs spend most of their time in starting and recovering.
WORKERS_PER_CPU = 1.5
HOST_BYTES_PER_WORKER = 4 << 30
GPU_BYTES_PER_WORKER = 2 << 30  # its context, libraries and NCCL's buffers
STATE_COPIES = 4

MIGRATION_JOB = "migration"
_JOBS_WITH_SPARE = ("transparent", "faults", MIGRATION_JOB)
_DDP_JOBS = (*_JOBS_WITH_SPARE, "unprotected", "baseline")
CHECKS = (
    *(
        f"{job} {check}"
        for job in ("transparent", "fsdp", "hsdp", "graph")
        for check in ("step overhead", "extra memory", "kill", "after recovery")
    ),
    *(
        f"{job}-one-queue {check}"
        for job in ("fsdp", "hsdp", "graph")
        for check in ("kill", "after recovery")
    ),
    *("mirror", "small collectives", "restart in place", "one hardware queue"),
    *("kill", "hang", "migration", "nccl abort", "summation order", "state transfer"),
    *("bit-exact", "step overhead", "extra memory"),
)
_NEED_OWN_GPUS = ("step overhead", "after recovery", "summation order")


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuTestPlan:
    """The test for `nodes` with `gpus_per_node` each.

    Sharing replaces a GPU's links by sockets, so a job shares only if it could not run otherwise. With one GPU, all
    jobs do. With two on one node, only a job for the migration does. With more, the DDP jobs keep one for a spare.
    """

    nodes: int
    gpus_per_node: int
    chosen_state_mb: int | None = None

    @property
    def gpus(self) -> int:
        return self.nodes * self.gpus_per_node

    @property
    def is_timed(self) -> bool:
        """Whether ranks have their own GPUs, so that the times of steps and the driver's memory are theirs."""
        return self.gpus >= MIN_RANKS

    @property
    def has_migration_job(self) -> bool:
        return self.nodes == 1 and self.gpus == MIN_RANKS

    @property
    def state_mb(self) -> int:
        return self.chosen_state_mb or (STATE_MB if self.is_timed else SHARED_STATE_MB)

    @property
    def timed_steps(self) -> int:
        return TIMED_STEPS if self.is_timed else SHARED_TIMED_STEPS

    @property
    def kill_step(self) -> int:
        """A step shortly after the first measurement."""
        return WARM_UP_STEPS + self.timed_steps + 2

    @property
    def checks(self) -> list[str]:
        """The names of the jobs' checks."""
        return [name for name in CHECKS if self.is_timed or not name.endswith(_NEED_OWN_GPUS)]

    def baseline(self, layout: str) -> str:
        """Return the job that trains a layout under torchrun."""
        if layout == "ddp":
            return "unprotected"
        if layout == "graph" or not self.is_timed:
            return f"unprotected-{layout}"
        return "unprotected-sharded"

    def ranks(self, job: str) -> int:
        if not self.is_timed:
            return HSDP_RANKS if "hsdp" in job else MIN_RANKS
        if job in _DDP_JOBS and self.nodes == 1:
            return max(MIN_RANKS, self.gpus - 1)
        return self.gpus

    def spares(self, job: str) -> int:
        if self.has_migration_job:
            return int(job == MIGRATION_JOB)
        return int(self.nodes == 1 and job in _JOBS_WITH_SPARE)

    def workers(self, job: str) -> int:
        return self.ranks(job) + self.spares(job)

    def shares(self, job: str) -> bool:
        return must_share(self.workers(job), self.gpus)

    def workers_at_once(self, *, cpus: float, host_bytes: int, gpu_bytes: int) -> int:
        """Return how many workers may run side by side, given the free memory. One job may always run."""
        if self.is_timed:
            return 0
        state_bytes = STATE_COPIES * self.state_mb * 1_000_000
        return min(
            int(WORKERS_PER_CPU * cpus),
            host_bytes // (HOST_BYTES_PER_WORKER + state_bytes),
            gpu_bytes // (GPU_BYTES_PER_WORKER + state_bytes),
        )
