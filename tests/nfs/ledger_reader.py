"""Read a running job's ledger until SIGTERM, and print its length whenever that changes. Any failed read is fatal."""

import sys
import time
from pathlib import Path

from keepstep.ledger.store import LedgerReader

PAUSE_S = 0.2


def main(path: Path) -> None:
    known = []
    while True:
        with LedgerReader(path) as ledger:
            entries = ledger.entries()
        assert entries[: len(known)] == known, "entries have changed or vanished"
        if len(entries) > len(known):
            print(len(entries), flush=True)
        known = entries
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
