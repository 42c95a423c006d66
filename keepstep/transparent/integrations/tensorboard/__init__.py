"""TensorBoard and tensorboardX in transparent mode. Start with `writers.py`.

Tests: `tests/unit/transparent/integrations/test_tensorboard.py`, `tests/transparent/test_files.py` and
`tests/stacks/test_tensorboardx.py`.
"""

from keepstep.transparent.external.service import integration_for
from keepstep.transparent.integrations.tensorboard.writers import TensorBoard, TensorBoardX

_PURPOSE = "A replacement continues the event file, with each event once. Warm-ups and drills write none."

INTEGRATIONS = (
    integration_for(
        TensorBoard,
        name="TensorBoard",
        distributions=("tensorboard", "tb-nightly"),
        tested=("2.21", "2.22"),
        purpose=_PURPOSE,
    ),
    integration_for(
        TensorBoardX, name="tensorboardX", distributions=("tensorboardX",), tested=("2.6",), purpose=_PURPOSE
    ),
)
