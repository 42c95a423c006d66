"""TRL's server mode, in which rank 0 sends weights to a vLLM server and broadcasts its rollouts. Start with `resource`."""

from keepstep.transparent.external.service import integration_for
from keepstep.transparent.integrations.trl.resource import RolloutServer

INTEGRATIONS = (
    integration_for(
        RolloutServer,
        name="TRL",
        distributions=("trl",),
        tested=("1.20",),
        purpose="Keeps warm-ups and drills away from the vLLM server, and connects a replacement of rank 0 to it.",
    ),
)
