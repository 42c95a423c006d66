"""Whether gloo's threads are at rest: nothing that they do or wake is still to come. Told from outside (Linux).

Two must know. The interpreter's end: a collective is over for its caller a moment before gloo's thread lets go of the
tensors. To free one whose Python object went to it, that thread needs the interpreter; if it is being torn down by then,
C++ calls std::terminate. Destroying the group is no way out where a model holds it. And whoever has cut a group: a thread
that rests after its connections have ended waits for ever (`keepstep.trainer.gloo`).
"""

from __future__ import annotations

import atexit
import time
from pathlib import Path

RUNS = "pt_gloo_runloop"  # collectives
LISTENS = "gloo_tcp_loop"  # to the connections; wakes every 10 ms to see whether it is to end
TASKS = Path("/proc/self/task")
# Who waits for the interpreter wakes every 5 ms to ask for it; who waits for work does not.
QUIET_S = 0.02
DEADLINE_S = 5.0


def keep_until_exit(group: object) -> None:
    """Keep a process group alive until the interpreter exits and gloo's threads are idle.

    After `destroy_process_group()`, DDP's reducer would hold the last reference. Its destructor joins gloo's threads
    while holding the GIL, which deadlocks if one of them still needs the GIL to release its last operation.
    """
    atexit.register(lambda _group: await_rest(), group)


def await_rest() -> None:
    """Return when all of them are at rest, or after DEADLINE_S."""
    deadline_s = time.monotonic() + DEADLINE_S
    while not are_at_rest() and time.monotonic() < deadline_s:
        pass


def are_at_rest() -> bool:
    """Whether every such thread sleeps through the next QUIET_S."""
    if not (before := _look()):
        return True
    time.sleep(QUIET_S)
    return _look() == before and all(state == "S" for state, _ in before.values())


def _look() -> dict[str, tuple[str, str]]:
    """Thread -> its state and, of those that run collectives, how often it has gone to sleep."""
    found = {}
    for task in TASKS.iterdir() if TASKS.exists() else ():
        try:
            if (name := (task / "comm").read_text().strip()) in (RUNS, LISTENS):
                status = dict(line.split(":\t", 1) for line in (task / "status").read_text().splitlines())
                slept = status["voluntary_ctxt_switches"] if name == RUNS else ""
                found[task.name] = status["State"][0], slept
        except (OSError, KeyError):
            continue  # it has ended
    return found
