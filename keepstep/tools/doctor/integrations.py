"""List transparent mode's integrations. The CLI never imports the training process's code, so a subprocess does."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator

from keepstep.tools.doctor.host import Check

_COMMAND = (sys.executable, "-P", "-m", "keepstep.transparent.integrations")
_TIMEOUT_S = 10.0


def integration_checks() -> Iterator[Check]:
    """Yield one line for each installed library, and one that counts the others."""
    try:
        output = subprocess.run(_COMMAND, capture_output=True, check=True, timeout=_TIMEOUT_S).stdout
        rows = sorted(json.loads(output.splitlines()[-1]), key=lambda row: row["name"].lower())
    except (subprocess.SubprocessError, IndexError, ValueError):
        yield Check("integrations", "warning", "could not be listed", f"run {' '.join(_COMMAND)} to see why")
        return
    absent = []
    for row in rows:
        tested = f"tested: {', '.join(row['tested']) or 'none'}"
        if row["installed"] is None:
            absent.append(row["name"])
        elif row["is_tested"]:
            yield Check("integration", "ok", f"{row['name']} {row['installed']} is tested")
        else:  # most environments have some, so this is no warning
            yield Check(
                "integration", "ok", f"{row['name']} {row['installed']} is checked on import ({tested})"
            )
    if absent:
        yield Check("integrations", "ok", f"{len(absent)} other supported libraries are not installed")
