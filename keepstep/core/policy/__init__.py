"""The health policy: rules that turn health signals into alerts, migrations and quarantines.

Tests: `tests/unit/core/policy/`.
"""
