"""Published failure rates of a large training run (Llama 3, 16,384 GPUs, 54 days)."""

from __future__ import annotations

DAY_S = 86_400.0
# Interruptions per rank and day, and their causes as (name, effect on the job, count).
FAILURES_PER_RANK_DAY = 419 / 54 / 16_384
CAUSES: tuple[tuple[str, str, int], ...] = (
    ("GPU", "device", 148),
    ("HBM", "device", 72),
    ("software", "process", 54),
    ("network", "link", 35),
    ("maintenance", "node", 32),
    ("SRAM", "device", 19),
    ("GSP", "device", 17),
    ("NIC", "node", 7),
    ("watchdog", "hang", 7),
    ("silent corruption", "device", 6),
    ("thermal", "device", 6),
    ("others", "process", 16),
)
