"""Connections between Keepstep's processes: addresses, frames, authentication and TLS.

Start with `framing.py`, and then `handshake.py`. The tests are in `tests/unit/wire/transport/`.
"""
