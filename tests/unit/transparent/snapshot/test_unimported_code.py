"""Code that belongs to no imported module, and objects that a replacement tells apart only by their paths."""

import pytest

from tests.unit.transparent.snapshot.running import assert_restorable, record, restore, write_script

LOOP = "total = 0\nfor step in range(4):\n    total += step\n    commit()\nreport(total)"


@pytest.mark.slow
def test_loop_that_exec_runs_keeps_its_variables(tmp_path):
    assert_restorable(write_script(tmp_path, f"exec({LOOP!r}, {{}})"), tmp_path)


@pytest.mark.slow
def test_unreadable_global_of_a_loaded_file_is_only_an_omission(tmp_path):
    (tmp_path / "reward.py").write_text("import hashlib\ndigest = hashlib.sha256()\ndef score(): pass")
    source = """
        import importlib.util
        spec = importlib.util.spec_from_file_location("reward", "reward.py")
        reward = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(reward)
        commit()
        report(reward.score())
    """
    script = write_script(tmp_path, source)
    (omission,) = record(script, tmp_path)["problems"]
    assert omission.startswith("reward") and "its digest is left out" in omission
    assert restore(script, tmp_path)[0].keys() == {"outcome", "problems", "restored"}


@pytest.mark.slow
def test_lambda_is_not_taken_for_another_on_its_line(tmp_path):
    source = """
        rate, faster = (lambda: 1), (lambda: 2)
        seen = []
        for step in range(3):
            commit()
            seen.append(rate())
            rate.__code__ = faster.__code__
        report(seen)
    """
    assert_restorable(write_script(tmp_path, source), tmp_path)


@pytest.mark.slow
def test_two_classes_that_are_restored_as_one_are_reported(tmp_path):
    source = """
        def new_class():
            class Counter:
                count = 0
            return Counter
        first = second = new_class()
        for step in range(2):
            second = new_class() if step else second
            commit()
        report((heap.assumptions.unverified, first is second))
    """
    script = write_script(tmp_path, source)
    record(script, tmp_path)
    assert "Counter and another one were restored as one" in restore(script, tmp_path)[1]["outcome"]


@pytest.mark.slow
def test_class_of_an_extension_has_no_captured_data(tmp_path):
    source = """
        from safetensors import safe_open
        commit()
        report([node.held for node in heap.image().table.values() if node.name == "builtins.safe_open"])
    """
    assert record(write_script(tmp_path, source), tmp_path)["outcome"] == "[None]"
