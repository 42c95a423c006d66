"""Exceptions are attributed to the script or to Keepstep by where their frames come from."""

from __future__ import annotations

import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import keepstep
from keepstep.transparent.collectives import graph_issuer, issuer
from keepstep.transparent.journal import interception
from keepstep.worker.process.errors.error_origin import at_script_line, is_internal, move_to_script

IMPORTS = "import json, torch; from keepstep.model_aware import passthrough as plain; from keepstep.worker.process import devices; from keepstep.worker.session import checks\n"


def raised_by(line: str, path: str = "/project/train.py") -> Exception:
    with pytest.raises(Exception) as caught:
        exec(compile(IMPORTS + line, path, "exec"), {})
    return caught.value


@pytest.mark.parametrize(
    "path",
    [
        "/pytorch/train.py",
        "/torch/train_torch.py",
        "/a/keepstep/train.py",
        f"{Path(keepstep.__file__).parent}_x/a.py",
    ],
)
@pytest.mark.parametrize("line", ["torch.nn.Linear(2, 2)(torch.ones(3))", "json.loads('')", "1 / 0"])
def test_script_errors_keep_their_location_whatever_the_path(path: str, line: str) -> None:
    error = raised_by(line, path)
    assert at_script_line("why", error.__traceback__) == f"{path}:2: why"
    assert not is_internal(error)


@pytest.mark.parametrize(
    ("line", "internal"),
    [
        ("checks.Checks(0, None, None).failed('a', 'b', 0)", True),
        ("devices.apply_nccl_settings({'NOT_A_STRING': 1})", True),  # raised in the standard library
        ("checks.Checks(0, None, lambda text: 1 / 0).failed('a', 'b', 0)", False),  # the script's callback
        ("list(plain.PlainLoop(torch.utils.data.DataLoader([None]), 1, None))", False),
    ],
)
def test_errors_below_keepstep_frames(line: str, internal: bool) -> None:
    assert is_internal(raised_by(line)) is internal


@pytest.mark.parametrize("module", [issuer, graph_issuer])
def test_error_of_a_forwarded_collective_or_graph_is_the_scripts(module) -> None:
    line = f"__name__ = {module.__name__!r}; torch.nn.Linear(2, 2)(torch.ones(3))"
    assert not is_internal(raised_by(line, module.__file__))


@pytest.mark.parametrize(("call", "internal"), [("open('/no/such/file')", False), ("1 / 0", True)])
def test_error_of_a_journaled_file_operation_is_the_scripts(call, internal) -> None:
    line = f"__name__ = {interception.__name__!r}; {call}"
    assert is_internal(raised_by(line, interception.__file__)) is internal


@pytest.mark.parametrize(
    ("expression", "internal"), [("torch._C._removed", True), ("None.nbytes", False), ("original('')", False)]
)
def test_wrapper_of_a_library_function_is_blamed_for_a_missing_internal(expression, internal) -> None:
    wrapper = f"(lambda original: {expression})(json.loads)"
    assert is_internal(raised_by(wrapper, keepstep.__file__)) is internal


def test_a_message_has_no_location_if_no_frame_is_the_scripts() -> None:
    with ThreadPoolExecutor() as pool:
        assert pool.submit(at_script_line, "why").result() == "why"


def test_error_of_another_thread_moves_to_the_line_at_which_the_script_waits() -> None:
    def watch() -> Exception:
        error = raised_by("1 / 0", "/watcher.py")
        error.__context__ = raised_by("1 / 0", "/watcher.py")
        move_to_script(error)
        return error

    with ThreadPoolExecutor(1) as pool:
        names = {"pool": pool, "watch": watch}
        exec(compile("\n\nerror = pool.submit(watch).result()", "/project/train.py", "exec"), names)

    *_, position, message = traceback.format_exception(names["error"])
    assert (position.strip(), message.partition(":")[0]) == (
        'File "/project/train.py", line 3, in <module>',
        "ZeroDivisionError",
    )
    assert "watcher.py" not in "".join(traceback.format_exception(names["error"]))
