"""Run `examples/tensorboard_logging.py`, with rank 0 pausing before it logs a step that is not yet permitted."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path
from typing import Any

from train import pause


def main() -> None:
    example = runpy.run_path(str(Path(__file__).resolve().parents[3] / "examples" / "tensorboard_logging.py"))
    at = sys.argv.index("--permit")
    permit = Path(sys.argv[at + 1])
    del sys.argv[at : at + 2]
    board = example["Board"]
    write = board.write

    def write_when_permitted(self: Any, last: dict[str, Any]) -> None:
        if self._writer is not None:
            pause(permit, last["step"])
        write(self, last)

    board.write = write_when_permitted
    example["main"]()


if __name__ == "__main__":
    main()
