"""Keeps a spare's start-up and warm-up from changing the job's files. Must not import torch.

See README.md.

Tests: `tests/unit/transparent/sandbox/` and `tests/transparent/test_files.py`.
"""

from keepstep.transparent.sandbox.handover import reopen_real_files
from keepstep.transparent.sandbox.lifecycle import (
    active,
    before_leaving,
    changed_inputs,
    enter,
    fetch_history,
    files_lost_by_leaving,
    has_dropped,
    input_differences,
    is_damaged,
    keep_new_directories,
    kept_directories,
    leave,
    load_history,
    observe,
    own_history,
    read_after_change,
    record_first_commit,
    record_inputs,
    record_start,
    resumed_history,
    reveal,
    scratch_directory,
    shadow_root,
    start_outside,
    stop_recording,
    wake,
    why_no_step,
)

__all__ = [
    "active",
    "before_leaving",
    "changed_inputs",
    "enter",
    "fetch_history",
    "files_lost_by_leaving",
    "has_dropped",
    "input_differences",
    "is_damaged",
    "keep_new_directories",
    "kept_directories",
    "leave",
    "load_history",
    "observe",
    "own_history",
    "read_after_change",
    "record_first_commit",
    "record_inputs",
    "record_start",
    "reopen_real_files",
    "resumed_history",
    "reveal",
    "scratch_directory",
    "shadow_root",
    "start_outside",
    "stop_recording",
    "wake",
    "why_no_step",
]
