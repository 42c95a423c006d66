"""The `keepstep` command, also as `python -m keepstep`; reports a missing dependency in one line."""

import sys
from typing import NoReturn


def main() -> NoReturn:
    """Run the command of sys.argv and exit with its code."""
    try:
        from keepstep.cli.main import main as command
    except ModuleNotFoundError as error:
        if error.name is None or error.name.startswith("keepstep"):
            raise
        print(
            f"keepstep: the dependency {error.name} is missing: reinstall Keepstep without --no-deps",
            file=sys.stderr,
        )
        raise SystemExit(2) from None
    command()


if __name__ == "__main__":
    main()
