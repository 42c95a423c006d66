"""Take a command out of Keepstep's output, to follow its advice as a user would."""

from __future__ import annotations

import re
import shlex
import sys
from pathlib import Path

# It trains until the file `done` exists.
SCRIPT = """
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
while not os.path.exists("done"):
    time.sleep(0.2)
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
"""


def advised(output: str, introduction: str) -> list[str]:
    """Return the words between `introduction` and the end of its line, with this environment's `keepstep`."""
    found = re.search(rf"{re.escape(introduction)} (.+)", output)
    assert found, output
    program = str(Path(sys.executable).with_name("keepstep"))
    return [program if word == "keepstep" else word for word in shlex.split(found[1])]
