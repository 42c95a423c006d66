"""Transparent mode's support for other people's libraries: one module or package each. Start with `catalog`.

An integration imports the engines, such as `snapshot` and `sandbox`, and registers itself with them. No
engine imports an integration. The module that declares one runs before the script, so it imports neither
torch nor its library.

Tests: `tests/unit/transparent/integrations/` and `tests/stacks/`.
"""
