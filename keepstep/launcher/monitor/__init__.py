"""The standalone fleet monitor: one collector, and the hosts that join it.

Tests: `tests/unit/launcher/test_monitor_enrolment.py` and
`tests/integration/network/test_monitor_command.py`.
"""
