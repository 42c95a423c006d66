"""State that only a copy of the heap can carry over: autograd graphs, moving variables, large lists and open files."""

from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    check,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.drills import Drills


def test_graph_that_spans_a_commit_point(tmp_path):
    # Steps alternate between the two optimizers, so kills at consecutive parities reach both.
    check(
        tmp_path, JobDescription("gan.py"), [Kill(6, ranks=(0,)), Kill(11, ranks=(1,)), Kill(17, ranks=(0,))]
    )


def test_hooks_and_defaults_that_change_after_the_drills(tmp_path):
    plan = [Drills(), Kill(18), Kill(26, ranks=(0,))]
    outcome = check(tmp_path, JobDescription("hidden_state.py"), plan)
    assert [incident["bit_exact"] for incident in outcome.incidents] == [True, True], outcome.describe()


def test_an_object_that_is_captured_in_part_is_named_before_and_after_a_failure(tmp_path):
    outcome = check(
        tmp_path, JobDescription("hidden_state.py", ["omit"], unverified="its digest is left out"), [Kill(18)]
    )
    assert "logger: its digest is left out" in outcome.incidents[0]["unverified"], outcome.describe()
    assert "logger: its digest is left out" in outcome.console.partition("SIGKILL")[0]


def test_a_late_setting_of_fsdp_and_a_kept_future(tmp_path):
    check(tmp_path, JobDescription("late_settings.py", preload=["torch.distributed.fsdp"]), [Kill(8)])


def test_idle_threads_continue_with_their_variables(tmp_path):
    plan = [Drills(), Kill(16), Kill(23, ranks=(0,))]
    outcome = check(tmp_path, JobDescription("helper_threads.py"), plan)
    assert [incident["bit_exact"] for incident in outcome.incidents] == [True, True], outcome.describe()


def test_replacement_continues_in_the_directory_and_environment_of_the_setup(tmp_path):
    plan = [Drills(), Kill(14, ranks=(0,)), Kill(19, ranks=(0,))]
    check(tmp_path, JobDescription("run_directory.py"), plan)


def test_resumed_job_continues_in_the_directory_of_its_first_setup(tmp_path):
    job = JobDescription(
        "run_directory.py",
        options=("--checkpoint-every", "4steps"),
        checkpoints=tmp_path / "saved",
        volatile=["*.log"],
    )
    first = run_protected(tmp_path / "first", job, [Stop(4, saved=True)])
    second = run_protected(tmp_path / "second", job, [Kill(20, ranks=(0,))], after=first)
    assert_continues(run_baseline(tmp_path / "baseline", job), first, second)
    assert len(set((second.outputs / "runs-0/finished/train.log").read_text().splitlines())) == 24


def test_profiler_continues_its_schedule(tmp_path):
    plan = [Drills(), Kill(15), Kill(26, ranks=(0,))]
    check(tmp_path, JobDescription("profiled.py", volatile=["trace-*"]), plan)


def test_replacement_stays_itself_when_the_script_puts_back_a_copy_of_the_environment(tmp_path):
    check(tmp_path, JobDescription("environment_copy.py"), [Kill(4)])
