"""Connections between Keepstep's processes: addresses, frames, authentication and TLS.

Start with `framing.py`, and then `handshake.py`.

Tests: `tests/unit/wire/transport/`.
"""
