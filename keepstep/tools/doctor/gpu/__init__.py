"""`keepstep doctor --gpu`: recovers small jobs on the user's GPUs. Start with `command.py`.

Tests: `tests/unit/tools/test_doctor_{gpu,health,archive}.py` and `tests/cuda/test_doctor.py`.
"""
