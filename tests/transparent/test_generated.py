"""The pieces of generated scripts in a real job, where the tensor state holds their bytes and drills compare them."""

from tests.support.generated.scripts import Script, write_files
from tests.transparent.harness import JobDescription, Kill, check
from tests.transparent.harness.drills import Drills
from tests.unit.transparent.snapshot.test_generated import RESTORED

# Each step of the generated script takes several optimizer steps, so that the drills pass before the kills.
TRAINING = """
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

def commit():
    for _ in range(5):
        optimizer.zero_grad()
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()

def report(seen):
    with open(f"seen{torch.distributed.get_rank()}.txt", "w") as file:
        print(*seen, model.module.weight.tolist(), sep="\\n", file=file)
    torch.distributed.destroy_process_group()
"""


def test_shared_state_survives_two_kills(tmp_path):
    pieces = tuple(piece for group in RESTORED.values() for piece in group)
    script = write_files(Script(pieces), tmp_path, TRAINING)
    outcome = check(tmp_path, JobDescription(script), [Drills(), Kill(32), Kill(37)])
    assert [incident["bit_exact"] for incident in outcome.incidents] == [True, True], outcome.describe()
