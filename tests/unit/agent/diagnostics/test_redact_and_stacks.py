"""Redaction of secrets from diagnostics."""

from __future__ import annotations

import os

import pytest

from keepstep.agent.diagnostics import host_dump, stacks
from keepstep.agent.diagnostics.redact import Redactor

DUMPED = """Thread 0x00007f1 (most recent call first):
  File "/usr/lib/python3.11/threading.py", line 331 in wait
  File "/x/site-packages/torch/utils/data.py", line 9 in get

Current thread 0x00007f2 (most recent call first):
  File "/usr/lib/python3.11/queue.py", line 171 in get
  File "/home/me/data.py", line 41 in load
  File "/home/me/train.py", line 9 in <module>
"""
SPIED = """Process 5: python train.py
Python v3.11.2 (/usr/bin/python3.11)

Thread 5 (idle): "MainThread"
    wait (threading.py:331)
    load (data.py:41)
Thread 9 (idle): "Thread-1"
    other (elsewhere.py:3)
"""


@pytest.mark.parametrize(
    "name", ["KEEPSTEP_TOKEN", "WANDB_API_KEY", "AWS_SECRET_ACCESS_KEY", "DB_PASSWORD", "HF_PAT"]
)
def test_values_of_secret_variables_are_redacted(name: str) -> None:
    redactor = Redactor("the-job-s-token")
    redactor.learn({name: "q8w7e6r5", "PATH": "/usr/bin", "EPOCHS": "100000000", "PWD": "/usr/bin"})
    cleaned = redactor.clean(b"x q8w7e6r5 /usr/bin 100000000 the-job-s-token y")
    assert cleaned == b"x *** /usr/bin 100000000 *** y"


@pytest.mark.parametrize(
    ("text", "hidden"),
    [
        ("https://me:hunter22@host/x", "hunter22"),
        ("Authorization: Bearer abcdef123456", "abcdef123456"),
        ("--api-key=abcdef123456", "abcdef123456"),
        ("train.py\0--api-key\0abcdef123456\0--lr\x001", "abcdef123456"),
        ('{"password": "abcdef123456"}', "abcdef123456"),
    ],
)
def test_secrets_are_redacted_by_pattern(text: str, hidden: str) -> None:
    assert hidden not in Redactor().clean_text(text)


def test_ordinary_lines_are_unchanged() -> None:
    for line in ("step 12 loss 0.4312", "tokens: 1234567890", "token count 1234567", "key error: 'lost key'"):
        assert Redactor().clean_text(line) == line


def test_main_thread_prefers_the_scripts_frame_to_library_frames() -> None:
    assert stacks.main_thread(DUMPED) == "data.py:41 in load"
    assert stacks.main_thread(SPIED) in ("data.py:41 in load", "threading.py:331 in wait")
    assert stacks.main_thread("") == "" and stacks.main_thread("rubbish\n  File") == ""


def test_recent_hardware_errors_in_kernel_records_are_notable() -> None:
    xid = "NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus"
    records = [(1.0, "Out of memory: Killed"), (5000.0, xid), (5001.0, "usb 1-1: new device")]
    lines = [
        host_dump._kernel_line(f"6,1,{int(at * 1e6)},-;{text}\n X=y".encode(), 0.0) for at, text in records
    ]
    assert [line[20:] for line in host_dump.notable(lines, since_s=4000.0)] == [xid]
    assert len(host_dump.notable(lines)) == 2


def test_host_snapshot_includes_total_memory() -> None:
    assert host_dump.host()["memory"]["MemTotal"].endswith("kB")


def test_kernel_lines_include_the_latest_message() -> None:
    mark = f"a test of keepstep's diagnostics, {os.getpid()}"
    try:
        with open("/dev/kmsg", "wb", buffering=0) as ring:
            ring.write(f"{mark}\n".encode())
    except OSError as error:
        lines, why = host_dump.kernel_lines()
        assert lines or why
        pytest.skip(f"cannot write to the kernel log: {error}")
    lines, _ = host_dump.kernel_lines()
    assert any(line.endswith(mark) for line in lines[-20:])
