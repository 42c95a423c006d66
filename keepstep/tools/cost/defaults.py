"""The overhead and the recovery time that `keepstep cost` assumes, from the step time and Keepstep's benchmarks."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from keepstep.core.overhead import OVERHEAD_CEILING, format_overhead
from keepstep.tools.cost.analysis import hours
from keepstep.tools.cost.inputs import MINUTE_H, SECOND_H

# benchmarks/fill_readme.py writes these three from benchmarks/published.json. The times are those added to a step.
MIRRORED_ADDED_S = 0.0445
REPLICATED_ADDED_S = 0.0163
RECOVERY_STEPS = 4.3

# A replacement runs the script's setup, which no benchmark of Keepstep can know.
SETUP_H = 3 * MINUTE_H


@dataclass(frozen=True, slots=True)
class StepDefaults:
    """The defaults for a job whose steps take `step_s` without Keepstep. They are those of the costlier job."""

    step_s: float

    @property
    def overhead(self) -> float:
        return self._overhead_of(MIRRORED_ADDED_S)

    @property
    def recovery_h(self) -> float:
        return SETUP_H + RECOVERY_STEPS * self.step_s * SECOND_H

    def explanations(self, known: Collection[str]) -> tuple[str, ...]:
        """Say where the defaults come from, except for the fields of `Inputs` that are `known` from elsewhere."""
        step = hours(self.step_s * SECOND_H)
        sentences = {
            "overhead": (
                f"Default overhead: {format_overhead(self.overhead)} for steps of {step} (--step-time). By a model "
                f"that has not been checked on GPUs, Keepstep adds {1000 * MIRRORED_ADDED_S:.0f} ms to each step of "
                f"a 7B FSDP2 job with mirrors. Under DDP it adds {1000 * REPLICATED_ADDED_S:.0f} ms "
                f"(--step-overhead {format_overhead(self._overhead_of(REPLICATED_ADDED_S))})."
            ),
            "recovery_h": (
                f"Default recovery time: {hours(self.recovery_h)}, for an assumed setup of {hours(SETUP_H)} and "
                f"{RECOVERY_STEPS:.1f} steps of {step} (--step-time), which a Trainer job needed on CPUs."
            ),
        }
        return tuple(sentence for field, sentence in sentences.items() if field not in known)

    def _overhead_of(self, added_s: float) -> float:
        return min(OVERHEAD_CEILING, added_s / self.step_s)
