"""Lets a script name the places at which a test may kill it."""

import sys


def mark(place):
    """Wait briefly at `place` if the test harness is watching. Has no other effect."""
    probe = sys.modules.get("tests.transparent.probe")
    if probe is not None:
        probe.announce(place)
