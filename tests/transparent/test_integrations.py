"""A job recovers although its modules are not what the integrations expect."""

from keepstep.client.job import status_of
from keepstep.client.views.status import risk_lines
from keepstep.ledger.rundir import RunDirectory
from tests.support.lanes import ROOT
from tests.transparent.harness import JobDescription, Kill, check

FILES = {
    "datasets/__init__.py": "",
    "datasets/iterable_dataset.py": """
import torch
from torch.utils.data import IterableDataset

class Rows(IterableDataset):
    def __iter__(self):
        for row in range(24):
            yield torch.full((4,), row / 24)
""",
    "deepspeed/__init__.py": "__version__ = '9.0'",
    "deepspeed/runtime/engine.py": "",
    "train.py": """
from datasets.iterable_dataset import Rows
import deepspeed.runtime.engine
import torch

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for batch in torch.utils.data.DataLoader(Rows(), 2):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
torch.distributed.destroy_process_group()
""",
}


def test_own_package_is_left_alone_and_a_changed_library_is_named(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    outcome = check(tmp_path, JobDescription(tmp_path / "train.py"), [Kill(5)])
    status = status_of(RunDirectory(outcome.run_dir))
    (notice,) = status["notices"]
    assert notice in (ROOT / "docs/reference/integrations.md").read_text().splitlines()
    assert notice in risk_lines(status)
