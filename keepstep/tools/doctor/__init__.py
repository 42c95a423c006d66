"""`keepstep doctor`: check a host, its GPUs and its cluster.

Tests: `tests/unit/tools/test_doctor.py`, `tests/unit/tools/test_doctor_gpu.py`,
`tests/unit/tools/test_doctor_archive.py` and `tests/cuda/test_doctor.py`.
"""
