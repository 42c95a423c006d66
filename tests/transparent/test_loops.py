"""Hand-written training loops survive kills at any moment, and end exactly as under torchrun."""

from tests.transparent.harness import CATCH_UP, EXIT, RESTORE, WARM_UP, JobDescription, Kill, check


def test_module_level_loop(tmp_path):
    plan = [
        Kill(2, ranks=(1,)),  # the earliest failure that a spare recovers
        Kill(6, ranks=(0,)),
        Kill(at=WARM_UP),
        Kill(10, ranks=(0,), at="evaluation"),
        Kill(at=CATCH_UP),
        Kill(18, ranks=(1,), at="evaluation", by=0),
        Kill(25, ranks=(1,)),
        Kill(at=RESTORE),
        Kill(30, ranks=(0,), at="saving"),
        Kill(ranks=(1,), at="after the loop"),
    ]
    check(tmp_path, JobDescription("nano.py"), plan)


def test_nested_epoch_functions(tmp_path):
    plan = [
        Kill(3, ranks=(0,)),
        Kill(8, ranks=(1,), at="evaluation"),
        Kill(15, ranks=(0,), at="saving"),
        Kill(25, ranks=(1,)),
        Kill(at=CATCH_UP),
        Kill(35, ranks=(0,), at="evaluation"),
        Kill(ranks=(0,), at=EXIT),
    ]
    check(tmp_path, JobDescription("epochs.py"), plan)


def test_two_ranks_at_once(tmp_path):
    plan = [Kill(4, ranks=(0, 1)), Kill(10, ranks=(1, 2), at="evaluation"), Kill(15, ranks=(0, 2))]
    check(tmp_path, JobDescription("epochs.py", ["--epochs", "3"], ranks=3, spares=2), plan)


def test_second_phase_with_a_new_optimizer_and_wrapper(tmp_path):
    plan = [
        Kill(5, ranks=(1,)),
        Kill(ranks=(0,), at="between the phases"),
        Kill(18, ranks=(1,)),
        Kill(26, ranks=(0,)),
    ]
    outcome = check(tmp_path, JobDescription("phases.py"), plan)
    assert not [one["inexact_reason"] for one in outcome.incidents if "inexact_reason" in one]


def test_compiled_model(tmp_path):
    check(
        tmp_path,
        JobDescription("phases.py", ["--compile", "aot_eager"]),
        [Kill(5, ranks=(0,)), Kill(20, ranks=(1,))],
    )


LOSS_HISTORY = """
import torch
torch.distributed.init_process_group("gloo")
torch.manual_seed(rank := torch.distributed.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer, losses = torch.optim.Adam(model.parameters()), []
for step in range(24):
    errors = model(torch.randn(100, 8)).square()
    errors.mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if rank == 0:
        losses += [error.detach().clone() for error in errors]
        losses[step].data.mul_(2)
if rank == 0:
    with open("losses.txt", "w") as file:
        print(torch.cat(losses).tolist(), file=file)
"""


def test_long_history_of_loss_tensors_is_restored_after_a_warning(tmp_path):
    (script := tmp_path / "history.py").write_text(LOSS_HISTORY)
    outcome = check(tmp_path, JobDescription(script), [Kill(20, ranks=(0,))])
    assert "tensors from earlier steps, as in losses." in outcome.console
