"""TRL's generation with vLLM, in transparent mode.

`resource` is for a server, and `colocated` for engines in the ranks.

Tests: `tests/unit/transparent/integrations/test_trl.py`,
`tests/unit/transparent/integrations/test_trl_colocated.py` and `tests/transparent/test_rollouts.py`.
"""

from keepstep.transparent.external.service import integration_for
from keepstep.transparent.integrations.trl.colocated import ColocatedEngines
from keepstep.transparent.integrations.trl.resource import RolloutServer

INTEGRATIONS = (
    integration_for(
        RolloutServer,
        ColocatedEngines,
        name="TRL",
        distributions=("trl",),
        tested=("1.20", "1.21"),
        purpose="Gives warm-ups and drills the ranks' rollouts, and a replacement a vLLM engine or the server's connection.",
    ),
)
