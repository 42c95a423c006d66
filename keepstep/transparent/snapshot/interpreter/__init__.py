"""State that no object of the script holds: frames, threads and the settings of the process.

Start with `stack`.

Tests: `tests/unit/transparent/snapshot/test_restore.py`, `tests/unit/transparent/snapshot/test_threads.py`,
`tests/unit/transparent/snapshot/test_thread_survey.py` and `tests/unit/transparent/census/test_process.py`.
"""
