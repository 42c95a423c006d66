"""Finding the main thread's location in a stack dump."""

from __future__ import annotations

from keepstep.agent.diagnostics import stacks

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


def test_main_thread_prefers_the_scripts_frame_to_library_frames() -> None:
    assert stacks.main_thread(DUMPED) == "data.py:41 in load"
    assert stacks.main_thread(SPIED) in ("data.py:41 in load", "threading.py:331 in wait")
    assert stacks.main_thread("") == "" and stacks.main_thread("rubbish\n  File") == ""
