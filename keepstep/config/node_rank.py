"""Decide which launcher hosts the controller when every node runs the same command line."""

from __future__ import annotations

import errno
import hashlib
import socket
from collections.abc import Mapping

from keepstep.config.addresses import Endpoint, addresses_of, is_loopback, own_address
from keepstep.errors import UsageError

# Variable with a node's index, and the variable with the number of nodes that it counts, if any.
SCHEDULER_VARIABLES = (
    ("JOB_COMPLETION_INDEX", ""),
    ("SLURM_NODEID", "SLURM_STEP_NUM_NODES"),
    ("AWS_BATCH_JOB_NODE_INDEX", "AWS_BATCH_JOB_NUM_NODES"),
    ("NODE_RANK", ""),
)
MAX_LAUNCHERS = 1024

_locks: dict[str, socket.socket] = {}


def find_node_rank(endpoint: Endpoint, nnodes: int, environ: Mapping[str, str], *, binds: bool) -> int | None:
    """Return this node's rank, or None if it joins without one and is ordered by its name.

    Args:
        binds: Whether --bind was given, so the endpoint may be a service address that no node owns.
    """
    index = _scheduler_index(nnodes, environ)
    try:
        loopback = all(is_loopback(str(address[0])) for _, address in addresses_of(endpoint.host))
    except OSError:
        return index  # the name may resolve only once its node is up
    if index is not None and (binds or loopback):
        return index
    # The machine that the endpoint names hosts the controller, whichever index the scheduler gave it.
    return 0 if _can_listen(endpoint) and _lock(f"controller {endpoint}") else index or None


def unique_name(name: str, job: str) -> str:
    """Return `name`, with a suffix if another local launcher of the job uses it. Raises UsageError."""
    for number in range(1, MAX_LAUNCHERS + 1):
        candidate = name if number == 1 else f"{name}-{number}"
        if _lock(f"node {job} {candidate}"):
            return candidate
    raise UsageError(f"more than {MAX_LAUNCHERS} launchers of job {job} run on this machine")


def _scheduler_index(nnodes: int, environ: Mapping[str, str]) -> int | None:
    for name, count_name in SCHEDULER_VARIABLES:
        index, count = environ.get(name, ""), environ.get(count_name, "")
        # With one `srun --nodes=1` per node, every node has index 0.
        if index.isdecimal() and not (count.isdecimal() and int(count) < nnodes):
            return int(index)
    return None


def _can_listen(endpoint: Endpoint) -> bool:
    try:
        own_address(endpoint.host, "--rdzv-endpoint")
    except UsageError:
        return False
    return True


def _lock(key: str) -> bool:
    """Take a lock for the life of this process. Like ports, abstract socket names are per network namespace."""
    if key not in _locks:
        lock = socket.socket(socket.AF_UNIX)
        try:
            lock.bind(f"\0keepstep-{hashlib.sha256(key.encode()).hexdigest()}")
        except OSError as error:
            lock.close()
            if error.errno == errno.EADDRINUSE:
                return False
            raise
        _locks[key] = lock
    return True
