"""A profiler is restored at every point of its life, although its native state is not copied."""

import pytest

from tests.unit.transparent.snapshot.running import assert_restorable, write_script

pytestmark = pytest.mark.slow


@pytest.mark.extended
def test_profilers_continue_from_each_step(tmp_path):
    script = """
        import torch, torch._inductor.config
        def counting(calls=0):
            def handler(profiler):
                nonlocal calls
                calls += 1
                seen.append((calls, step, profiler.step_num))
            return handler
        seen, schedule = [], torch.profiler.schedule(wait=0, warmup=1, active=1, repeat=2)
        first = torch.autograd.profiler.profile()
        scheduled = torch.profiler.profile(schedule=schedule, on_trace_ready=counting(), acc_events=True)
        manual = torch.profiler.profile()
        for step in range(-1, 10):
            if step == 0: first.__enter__()
            if step == 1: first.__exit__(None, None, None)
            if step == 2: scheduled.start()
            if 2 < step < 7: scheduled.step()
            if step == 7: scheduled.stop()
            if step == 8: manual.start()
            if step == 9: manual.stop()
            with torch.profiler.record_function("step"):
                commit()
            seen.append(torch.autograd._profiler_enabled())
        first.key_averages(), scheduled.key_averages(), manual.key_averages()
        report(seen)
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


@pytest.mark.extended
def test_profiler_that_records_the_first_step_is_stopped(tmp_path):
    script = """
        import torch
        seen = []
        with torch.profiler.profile(schedule=torch.profiler.schedule(wait=0, warmup=0, active=2, repeat=1)) as profiler:
            for step in range(3):
                with torch.profiler.record_function("step"):
                    commit()
                seen.append(torch.autograd._profiler_enabled())
                profiler.step()
        report(seen)
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)
