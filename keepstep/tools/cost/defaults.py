"""The overhead and the recovery time that `keepstep cost` assumes, from the step time and Keepstep's benchmarks."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from keepstep.core.overhead import OVERHEAD_CEILING, format_overhead
from keepstep.tools.cost.analysis import hours
from keepstep.tools.cost.inputs import MINUTE_H, SECOND_H

# benchmarks/fill_readme.py writes these from the benchmarks' figures of the same names. All but the last are from
# benchmarks/gpu.py: each workload's step under torchrun, and its overhead without and with a mirror.
GPU = "NVIDIA H200"
VISION_TORCHRUN_STEP_MS = 81
VISION_ADDED = 0.17
VISION_MIRRORED_ADDED = 0.64
LLAMA_TORCHRUN_STEP_MS = 1050
LLAMA_ADDED = 0.002
MIRRORED_ADDED = 0.38
TRAINER_RECOVERY_STEPS = 4.3

# A replacement runs the script's setup, which no benchmark of Keepstep can know.
SETUP_H = 3 * MINUTE_H


@dataclass(frozen=True, slots=True)
class StepDefaults:
    """The defaults for a job with mirrors, whose steps take `step_s` without Keepstep.

    A mirror's time depends on the rank's state, which the command does not know. So a job counts as being between
    the two measured ones by its step time. Outside that range, the nearer job's time is added to each step.
    """

    step_s: float

    @property
    def overhead(self) -> float:
        vision_ms = VISION_MIRRORED_ADDED * VISION_TORCHRUN_STEP_MS
        llama_ms = MIRRORED_ADDED * LLAMA_TORCHRUN_STEP_MS
        nearness = min(1.0, max(0.0, self._position))
        return self._overhead_of(vision_ms + nearness * (llama_ms - vision_ms))

    @property
    def unmirrored_overhead(self) -> float:
        """The overhead with replicas instead. The Llama's added time is within its noise, so the larger one counts."""
        return self._overhead_of(
            max(VISION_ADDED * VISION_TORCHRUN_STEP_MS, LLAMA_ADDED * LLAMA_TORCHRUN_STEP_MS)
        )

    @property
    def recovery_h(self) -> float:
        return SETUP_H + TRAINER_RECOVERY_STEPS * self.step_s * SECOND_H

    def explanations(self, known: Collection[str]) -> tuple[str, ...]:
        """Say where the defaults come from, except for the fields of `Inputs` that are `known` from elsewhere."""
        step = hours(self.step_s * SECOND_H)
        sentences = {
            "overhead": (
                f"Default overhead: {format_overhead(self.overhead)} for a job with mirrors and steps of {step} "
                f"(--step-time). On one {GPU}, Keepstep added {VISION_MIRRORED_ADDED:.0%} to ResNet-50's step of "
                f"{VISION_TORCHRUN_STEP_MS:.0f} ms, and {MIRRORED_ADDED:.0%} to a Llama's step of "
                f"{LLAMA_TORCHRUN_STEP_MS / 1000:.2g} s with 12 GB of state. {self._extrapolation} With replicas on "
                f"other nodes, a job needs no mirror: try --step-overhead {format_overhead(self.unmirrored_overhead)}."
            ),
            "recovery_h": (
                f"Default recovery time: {hours(self.recovery_h)}, for an assumed setup of {hours(SETUP_H)} and "
                f"{TRAINER_RECOVERY_STEPS:.1f} steps of {step} (--step-time), which a Trainer job needed on CPUs."
            ),
        }
        return tuple(sentence for field, sentence in sentences.items() if field not in known)

    @property
    def _position(self) -> float:
        """The step time on a scale from ResNet-50's, which is 0, to the Llama's, which is 1."""
        span_ms = LLAMA_TORCHRUN_STEP_MS - VISION_TORCHRUN_STEP_MS
        return (1000 * self.step_s - VISION_TORCHRUN_STEP_MS) / span_ms

    @property
    def _extrapolation(self) -> str:
        if self._position < 0:
            return (
                "No shorter step was measured, so this assumes that yours loses as much time as ResNet-50's."
            )
        if self._position > 1:
            return (
                "No longer step was measured, so this assumes that yours loses as much time as the Llama's, "
                "which is too little if a rank has more state."
            )
        return "The added time is interpolated between these, but yours depends on each rank's state."

    def _overhead_of(self, added_ms: float) -> float:
        return min(OVERHEAD_CEILING, added_ms / 1000 / self.step_s)
