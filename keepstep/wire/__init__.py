"""Message encoding, framing and shared-memory layouts.

All formats are versioned and strict; none uses pickle.

Start with `messages.py`. `codec.py` encodes a message as JSON, and `transport/framing.py` sends it over a
socket.

Tests: `tests/unit/wire/`.
"""
