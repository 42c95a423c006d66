"""The time that Keepstep is predicted to add to a step of the script of `keepstep doctor --gpu`.

It is the model of benchmarks/step_cost.py, plus the wait for a mirror from the manual's sizing formulas.
No input is a step time with protection, so a run on GPUs can refute it.
"""

from __future__ import annotations

from dataclasses import dataclass

# benchmarks/fill_readme.py writes these from benchmarks/published.json. The host's times are those that a GPU waits.
DDP_HOST_MS = 7.24
AWARE_DDP_HOST_MS = 1.76
SHARDED_HOST_MS = 9.96
MIRROR_HOST_MS = 3.3
AWARE_MIRROR_HOST_MS = 9.26
MIRROR_KERNELS_MS_PER_GB = 4

LOCAL_BYTES_PER_S = 20e9  # assumed from each GPU to host memory


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelledJob:
    """What the model needs to know of a job.

    Attributes:
        layout: "ddp", "fsdp", "hsdp" or "graph".
        plain_step_s: The step time under torchrun.
        gradient_bytes: The gradients of a rank.
        mirrored_bytes: The most that a rank sends to a mirror per step, or 0.
        network_bytes_per_s: The measured rate to that mirror, if it is reached over TCP.
    """

    layout: str
    is_model_aware: bool = False
    plain_step_s: float
    gradient_bytes: int
    mirrored_bytes: float
    network_bytes_per_s: float | None = None

    @property
    def bytes_per_s(self) -> float:
        return self.network_bytes_per_s or LOCAL_BYTES_PER_S

    @property
    def sends_at_barrier(self) -> bool:
        """Whether no gradient leaves during backward. DDP reduces them last, and a graph's replay calls no hook."""
        return self.layout in ("ddp", "graph")


@dataclass(frozen=True, slots=True, kw_only=True)
class StepPrediction:
    """The time added to a step: by work on the host, by the mirror's kernels, and by the wait for the mirror."""

    host_s: float
    kernels_s: float = 0.0
    wait_s: float = 0.0

    @property
    def added_s(self) -> float:
        return self.host_s + self.kernels_s + self.wait_s


def predict_step(job: ModelledJob) -> StepPrediction:
    ddp_host_ms = AWARE_DDP_HOST_MS if job.is_model_aware else DDP_HOST_MS
    host_ms = ddp_host_ms if job.layout == "ddp" else SHARDED_HOST_MS
    if not job.mirrored_bytes:
        return StepPrediction(host_s=host_ms / 1000)
    mirror_host_ms = AWARE_MIRROR_HOST_MS if job.is_model_aware else MIRROR_HOST_MS
    return StepPrediction(
        host_s=(host_ms + mirror_host_ms) / 1000,
        kernels_s=MIRROR_KERNELS_MS_PER_GB / 1000 * job.mirrored_bytes / 1e9,
        wait_s=mirror_wait_s(
            traffic_bytes=job.mirrored_bytes,
            barrier_bytes=min(job.gradient_bytes, job.mirrored_bytes) if job.sends_at_barrier else 0,
            bytes_per_s=job.bytes_per_s,
            step_s=job.plain_step_s,
        ),
    )


def mirror_wait_s(*, traffic_bytes: float, barrier_bytes: float, bytes_per_s: float, step_s: float) -> float:
    """Return a step's wait for its mirror. `barrier_bytes` of the traffic can leave only at the commit barrier."""
    return max(traffic_bytes / bytes_per_s - step_s, barrier_bytes / bytes_per_s)
