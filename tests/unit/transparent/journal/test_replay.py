"""A segment's file operations happen once, wherever its workers are killed, or the result is called inexact."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[4]


def runs_of(name, folder):
    command = [sys.executable, str(Path(__file__).with_name("segments.py")), str(folder), name]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    assert done.returncode == 0, done.stderr
    runs = json.loads(done.stdout)
    assert len(runs) > 2
    return runs


@pytest.mark.parametrize(
    "segment",
    [
        *("last_to_previous", "first_save", "shifted_backups", "temporary_name", "random_temporary_name"),
        *("oldest_of_a_list", "all_but_the_newest", "staged_directory", "emptied_directory", "latest_link"),
        *(
            "rewritten_history",
            "appended_rows",
            "killed_after_emptying",
            "appended_read_and_replaced",
            "log_records",
            "marker_that_is_only_written",
            "named_after_the_time",
        ),
        *("tasks_in_another_order", "sql_transactions", "sql_without_transactions"),
        *("removed_temporary_file", "early_references", "paths_in_buffers", "sql_trace"),
        *("output_under_names_of_tools", "first_import", "lock_with_its_owner", "data_named_like_a_lock"),
        "marker_that_is_only_appended_to",
        *("temporary_name_with_the_pid", "temporary_directory_that_outlasts_the_step"),
    ],
)
def test_effects_happen_once(tmp_path, segment):
    assert not [run for run in runs_of(segment, tmp_path) if run["differs"] or run["reasons"]][:2]


@pytest.mark.parametrize(
    ("segment", "reason"),
    [
        ("other_operations", "step-1.pt` since its last step, unlike the replacement"),
        ("other_name_in_a_cache", "step-0.pt` since its last step"),
        ("consumed_signal", "signal` since its last step"),
        ("signal_named_like_a_cache", ".cache, which the lost rank has made"),
        ("other_name_that_looks_temporary", "samples-temp0.7-0.txt` since its last step"),
        ("other_file_moved_to_a_temporary_name", "last.tmp` since its last step"),
        ("marker_that_is_looked_up", "marker done"),
        ("marker_that_is_listed", "marker done"),
        ("marker_that_is_exclusive", "marker done"),
        ("marker_that_is_measured", "marker done"),
        ("marker_that_is_stamped", "marker done"),
        ("changed_in_place", "last.pt in place"),
        ("large_file_read_and_replaced", "large.pt, which has been replaced or removed"),
        ("sql_virtual_table", "runs.db may be repeated or lost"),
        ("sql_changed_schema", "changes its schema"),
        ("shell_command", "has run `mv last.pt"),
        ("too_many_operations", "the later ones happen twice"),
    ],
)
def test_effect_that_may_repeat_is_reported(tmp_path, segment, reason):
    runs = runs_of(segment, tmp_path)
    assert any(reason in run["reasons"] for run in runs)
    assert not [run for run in runs if "Traceback" in str(run["differs"])]
    if not segment.startswith("other_"):  # whose results depend on the worker
        assert not [run for run in runs if run["differs"] and not run["reasons"]][:2]


def test_marker_lets_a_replacement_skip_what_killed_the_lost_rank(tmp_path):
    for run in runs_of("marker", tmp_path):
        assert not run["differs"]
        # The third worker finds the first one's marker too.
        assert run["reasons"].splitlines() == [
            "marker attempted",
            "marker attempted",
            "marker attempted-again",
        ]
