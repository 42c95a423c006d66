"""Snapshots treat `multiprocess`, which `datasets` and `pathos` use, like the standard library."""

import pytest

from tests.unit.transparent.snapshot.running import assert_restorable, record, write_script

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("package", ["multiprocessing", "multiprocess"])]


def test_a_manager_that_holds_state_is_reported(tmp_path, package):
    script = f"""
        import {package}
        with {package}.get_context("fork").Manager() as manager:
            seen = manager.dict()
            commit()
            count = len(seen)
        report(count)
    """
    problems = record(write_script(tmp_path, script), tmp_path)["problems"]
    assert any("seen: " in problem and "has state in another process" in problem for problem in problems)
    assert any("has not been waited for" in problem for problem in problems)


def test_an_idle_pool_is_no_problem(tmp_path, package):
    script = f"""
        import {package}
        with {package}.get_context("fork").Pool(1) as pool:
            for step in range(3):
                result = pool.apply(abs, (-step,))
                commit()
        report(result)
    """
    assert record(write_script(tmp_path, script), tmp_path)["problems"] == []


def test_an_event_stays_set(tmp_path, package):
    script = f"""
        import {package}
        stopping = {package}.Event()
        seen = []
        for step in range(3):
            stopping.set() if step == 1 else stopping.clear()
            commit()
            seen.append(stopping.is_set())
        report(seen)
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)
