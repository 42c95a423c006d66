"""Transparent mode's protection of external resources, such as a tracker's run or a server's client.

Start with `api`, which is public. `binding` applies one resource to its library, and `service` joins all of
them. No module here imports torch.

Tests: `tests/unit/transparent/external/` and `tests/transparent/test_external_resources.py`.
"""
