"""A snapshot of one process is restored in another, which must then end as the first did."""

import pytest

from tests.unit.transparent.snapshot.running import (
    PYTHONS,
    SCRIPTS,
    assert_restorable,
    record,
    restore,
    write_script,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("python", PYTHONS)
@pytest.mark.parametrize("script", ["language.py", "files.py", "interpreter.py", "threads.py"])
def test_python_state_is_restored_on_every_supported_version(tmp_path, script, python):
    assert_restorable(SCRIPTS / script, tmp_path, python=python)


@pytest.mark.parametrize(
    "script", ["bulk.py", "tensors.py", pytest.param("libraries.py", marks=pytest.mark.extended)]
)
def test_every_commit_point_is_restored(tmp_path, script):
    assert_restorable(SCRIPTS / script, tmp_path)


def test_objects_that_a_library_holds_keep_their_identity_when_variables_move(tmp_path):
    script = """
        import string
        tasks = [[0], [1], [2]]
        string.held = list(tasks)
        for step in range(4):
            task = tasks[step % 3]
            commit()
            task.append(step)
        report(string.held)
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


def test_adopted_library_state_travels_with_the_snapshot(tmp_path):
    script = """
        import string
        exec("def count(calls=[]): calls.append(0); return len(calls)", vars(string))
        string.total, string.cache, string.Template.uses = 0, {}, 0
        string.alias = string.cache
        for step in range(4):
            commit()
            if step == 0:
                for name in ("total", "cache", "count", "Template.uses", "late"):
                    heap.adopt("string", name)
            string.total += string.count()
            string.Template.uses += 1
            string.cache[step] = string.late = getattr(string, "late", 0) + 1
        report((string.total, string.alias, string.Template.uses, sorted(heap.adopted)))
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


@pytest.mark.parametrize("mode", ["w", "a"])
def test_a_file_with_one_writer_has_no_line_twice(tmp_path, mode):
    script = f"""
        import os
        mode = "r+" if {mode!r} == "w" and os.path.exists("log.txt") else {mode!r}  # as if in a sandbox
        with open("log.txt", mode) as log:
            for step in range(3):
                commit()
                print("step", step, file=log)
        report(open("log.txt").read())
    """
    script = write_script(tmp_path, script)
    expected = record(script, tmp_path)["outcome"]
    for unwanted in ("0000.pages", "0002.pages"):  # the parent of a forked restore would have the file open
        (tmp_path / unwanted).unlink()
    assert restore(script, tmp_path)[0]["outcome"] == expected


def test_a_file_that_another_process_has_open_is_not_truncated(tmp_path):
    script = """
        with open("log.txt", "a") as log:
            commit()
            log.write("mine ")
        report(open("log.txt").read())
    """
    script = write_script(tmp_path, script)
    record(script, tmp_path)
    with (tmp_path / "log.txt").open("a") as other:
        other.write("theirs ")
        other.flush()
        assert restore(script, tmp_path)[0]["outcome"] == repr("mine theirs mine ")


@pytest.mark.parametrize(
    "change",
    [
        "path.unlink(); path.write_text('a longer text')",
        "path.rename('old.txt'); path.write_text('a longer text')",
        "path.unlink()",
    ],
)
def test_a_log_that_has_lost_its_name_stays_apart_from_the_file_of_that_name(tmp_path, change):
    script = f"""
        import os, pathlib
        path = pathlib.Path("log.txt")
        log = open(path, "a")
        for step in range(2):
            commit()
            if step == 0:
                log.write("one ")
                {change}
        print("two", file=log, flush=True)
        os.fsync(log.fileno())
        report((log.tell(), "".join(file.read_text() for file in sorted(path.parent.glob("*.txt")))))
    """
    script = write_script(tmp_path, script)
    original = record(script, tmp_path)
    assert original["problems"] == []
    (tmp_path / "0000.pages").unlink()
    assert restore(script, tmp_path)[0]["outcome"] == original["outcome"]


def test_large_data_that_the_replacement_has_built_differently_is_an_obstacle(tmp_path):
    script = """
        import os
        data = [[os.urandom(3000)] for _ in range(2000)]
        commit()
        report(len(data))
    """
    script = write_script(tmp_path, script)
    record(script, tmp_path)
    (obstacle,) = restore(script, tmp_path)[0]["obstacles"]
    assert obstacle.startswith("data: this data is too large")


def test_a_class_that_is_defined_later_is_an_obstacle(tmp_path):
    script = """
        for step in range(2):
            commit()
            class Late: pass
            late = Late()
        report(late is None)
    """
    script = write_script(tmp_path, script)
    record(script, tmp_path)
    assert restore(script, tmp_path)[1]["obstacles"] == ["Late: class __main__.Late is not yet defined"]


def test_native_function_that_only_the_rank_has_patched_is_restored(tmp_path):
    script = """
        import math
        kept = math.floor
        for step in range(3):
            if step == 1:  # after a replacement's warm-up
                later = math.ceil
                math.floor = math.ceil = lambda value: "patched"
            commit()
        report([kept(1.5), later(1.5)])
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


def test_methods_of_a_native_class_stay_descriptors(tmp_path):
    script = """
        import itertools
        for step in range(3):
            methods = [vars(itertools.islice)["__getattribute__"], vars(dict)["__sizeof__"]]
            commit()
        report([type(method).__name__ for method in methods])
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


def test_replaced_objects_are_not_finalized(tmp_path):
    script = """
        closed = []
        def source(epoch):
            try:
                yield from range(2)
            finally:
                closed.append(epoch)
        for epoch in range(2):
            for _ in source(epoch):
                commit()
        report(closed)
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


def test_backward_through_a_lost_graph_raises(tmp_path):
    script = """
        import torch
        weight = torch.ones(9, requires_grad=True)
        for size in (2, 3):
            result = weight[:size].exp()
            commit()
            result.sum().backward()
        report(weight.grad)
    """
    script = write_script(tmp_path, script)
    expected = record(script, tmp_path)["outcome"]
    same_shape, other_shape = restore(script, tmp_path)
    assert same_shape["outcome"] == expected
    assert "autograd graph was lost" in other_shape["error"]


@pytest.mark.parametrize("python", PYTHONS)
def test_a_bound_method_that_takes_its_defining_class_is_restored(tmp_path, python):
    script = """
        import re
        is_bias = re.compile(".*bias$").match
        commit()
        report(is_bias("fc.bias").span())
    """
    assert_restorable(write_script(tmp_path, script), tmp_path, python)
