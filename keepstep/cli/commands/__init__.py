"""One module per `keepstep` command.

Tests: `tests/unit/cli/`, `tests/unit/client/` and `tests/integration/operations/`.
"""
