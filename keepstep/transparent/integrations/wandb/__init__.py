"""Weights & Biases.

`silence` needs only the library's public names, so it also works in releases that `runs` does not.

Tests: `tests/unit/transparent/integrations/test_trackers.py` and `tests/transparent/test_files.py`.
"""

from keepstep.transparent.external.service import integration_for
from keepstep.transparent.integrations.wandb.runs import WandbRuns
from keepstep.transparent.integrations.wandb.silence import WandbSilence

INTEGRATIONS = (
    integration_for(
        WandbSilence,
        WandbRuns,
        name="Weights & Biases",
        distributions=("wandb",),
        tested=("0.32",),
        purpose="A replacement continues the run. Runs are disabled in warm-ups and drills.",
    ),
)
