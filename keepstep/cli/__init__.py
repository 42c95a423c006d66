"""The command-line interface. Nothing in this package imports torch.

Start with `main.py`, which loads the requested command from `commands/`. Commands are declared with
`declaration.py`, and print through `output.py`.

Tests: `tests/unit/cli/`.
"""
