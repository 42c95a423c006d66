"""`keepstep doctor --gpu`: recovers small jobs on the user's GPUs. Start with `command.py`.

Tests: `tests/unit/tools/test_doctor_gpu.py`, `tests/unit/tools/test_doctor_health.py`,
`tests/unit/tools/test_doctor_archive.py`, `tests/unit/tools/test_doctor_plan.py` and `tests/cuda/test_doctor.py`.
"""
