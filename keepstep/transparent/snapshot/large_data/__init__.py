"""Large containers and buffers, which are serialized once and then guarded against writes.

Start with `pools`.

Tests: `tests/unit/transparent/census/test_large_data.py`, `tests/unit/transparent/snapshot/test_histories.py`
and `tests/transparent/test_long_logs.py`.
"""
