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
