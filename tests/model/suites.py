"""All models, by the name that selects their tests: `python -m pytest tests/model -k NAME`."""

from tests.model import combiner, failed_recovery, nan_retry, rehearsal
from tests.model import worlds as recovery
from tests.model.checkpoints import choice
from tests.model.checkpoints import worlds as checkpoints
from tests.model.election import worlds as election
from tests.model.mirrors import worlds as mirrors
from tests.model.transparent import worlds as transparent

SUITES = {
    "recovery": recovery.SUITE,
    "mirrors": mirrors.SUITE,
    "transparent": transparent.SUITE,
    "combiner": combiner.SUITE,
    "nan": nan_retry.SUITE,
    "rehearsal": rehearsal.SUITE,
    "checkpoints": checkpoints.SUITE,
    "own_checkpoints": choice.SUITE,
    "failed_recovery": failed_recovery.SUITE,
    "election": election.SUITE,
}
