"""Assigns every test to one lane. `make test` runs the lane `quick`, and `make test-NAME` any other."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path

ROOT = Path(__file__).parents[2]
SLOW_MARKERS = frozenset({"slow", "extended", "integration", "chaos"})
UNIT_LANES = ("quick", "slow")  # their tests are in the gate, unless they are marked `extended`

# The folders and files of each lane, under tests/. Slow tests in those of `quick` go to `slow`.
PATHS = {
    "quick": ("unit", "scenarios", "sim", "support", "test_architecture.py", "test_private_files.py"),
    "slow": ("model",),
    "recovery": ("integration/recovery", "integration/training", "integration/checkpoints", "torch_versions"),
    "cluster": ("integration/cluster", "integration/agent", "integration/multi_agent", "integration/launch"),
    "operations": ("integration/operations", "integration/network", "browser"),
    "compat": (
        *(
            f"compat/test_{name}.py"
            for name in ("command_lines", "ledgers", "live_ledgers", "record", "released", "released_jobs")
        ),
        "environments/test_restricted.py",
        "environments/test_ordinary_user.py",
    ),
    "stored": ("compat/test_checkpoints.py",),
    "chaos": ("chaos",),
    "transparent": ("transparent",),
    "stacks": ("stacks",),
    "suites": ("suites",),
    "schedulers": ("schedulers",),
    "nfs": ("nfs",),
    "wheel": ("wheel",),
    "cuda": ("cuda",),
    "pythons": ("environments/check_interpreter.py",),
}
# The tests outside the unit lanes that start no job, and so do not count towards the gate's limit.
WITHOUT_JOBS = (
    "tests/compat/test_ledgers.py",
    "tests/compat/test_released.py",
    "tests/compat/test_command_lines.py::test_released_pod_templates_have_the_same_effects",
    "tests/transparent/test_drills.py::test_every_script_is_drilled_or_has_a_reason_not_to_be",
)
# These run in `quick` instead of their own lane: a sample of real jobs in both modes, and of the model check.
SMOKE = (
    "tests/transparent/test_loops.py::test_module_level_loop",
    "tests/transparent/test_drills.py::test_every_script_is_drilled_or_has_a_reason_not_to_be",
    "tests/compat/test_released.py::test_commands_flags_routes_and_python_names_remain",
    "tests/compat/test_released_jobs.py::test_released_script_and_settings_run_with_the_same_outputs[v0_7_0]",
    "tests/environments/test_ordinary_user.py::test_launcher_and_worker_have_no_privileges[transparent]",
    "tests/model/test_model.py::test_invariants_hold_in_every_state[recovery-a zombie]",
)


def lanes_of_path(path: str) -> list[str]:
    """Return the lanes that list a test file or its folder. `path` is relative to the checkout."""
    return [
        lane for lane, paths in PATHS.items() if any(f"{path}/".startswith(f"tests/{one}/") for one in paths)
    ]


def lane_of(nodeid: str, markers: Iterable[str] = ()) -> str:
    """Return the lane of a test. That of an unlisted file is `slow`, so that it runs while test_lanes.py fails."""
    path = nodeid.partition("::")[0]
    if _is_listed(nodeid, SMOKE):
        return "quick"
    lane = next(iter(lanes_of_path(path)), "slow")
    return "slow" if lane == "quick" and SLOW_MARKERS.intersection(markers) else lane


def job_of(nodeid: str) -> str | None:
    """Return the name of the job that a test starts, or None. That is its class, whose tests share a job, or itself."""
    path, _, name = nodeid.partition("::")
    if set(lanes_of_path(path)) <= set(UNIT_LANES) or _is_listed(nodeid, WITHOUT_JOBS):
        return None
    test_class, separator, _ = name.partition("[")[0].partition("::")
    return f"{path}::{test_class}" if separator else nodeid


def _is_listed(nodeid: str, listed: Iterable[str]) -> bool:
    """Return whether a list names a test's file, its function or the case itself."""
    return not {nodeid.partition("::")[0], nodeid.partition("[")[0], nodeid}.isdisjoint(listed)


def may_have_tests(path: str, lanes: Collection[str]) -> bool:
    """Return whether a file must be imported to find the tests of `lanes`."""
    possible = {lane_of(path), lane_of(path, SLOW_MARKERS)}
    if any(nodeid.startswith(f"{path}::") for nodeid in SMOKE):
        possible.add("quick")
    return not possible.isdisjoint(lanes)
