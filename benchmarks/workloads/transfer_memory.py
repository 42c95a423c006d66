"""Peak extra host memory of a GPU state transfer, on the source and the target, over NCCL and over TCP.

    python benchmarks/workloads/transfer_memory.py [--state-mb 2048]

Needs two GPUs or the CUDA stub. On the stub, NCCL's own host buffers are not represented.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import json
import os
import secrets
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping
from pathlib import Path

ROLES, TRANSPORTS = ("source", "target"), ("nccl", "tcp")
TIMEOUT_S = 600.0


def measure(state_mb: int = 2048, env: Mapping[str, str] | None = None) -> dict[str, dict[str, float]]:
    """Return megabytes by transport and role. `env` is added to the environment of both processes."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1", **(env or {})}
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        command = [sys.executable, __file__, "--state-mb", str(state_mb), "--folder", folder, "--role"]
        processes = []
        for role in ROLES:
            processes.append(stack.enter_context(subprocess.Popen([*command, role], env=environment)))
            stack.callback(processes[-1].kill)
        if any(process.wait(TIMEOUT_S) for process in reversed(processes)):
            raise RuntimeError("the state transfer failed")
        results = {role: json.loads(Path(folder, role).read_text()) for role in ROLES}
    return {transport: {role: results[role][transport] for role in ROLES} for transport in TRANSPORTS}


def transfer_host_mb(state_mb: int = 2048, env: Mapping[str, str] | None = None) -> float:
    """Return the largest figure of `measure`."""
    return max(size for roles in measure(state_mb, env).values() for size in roles.values())


def peak_growth_mb(work: Callable[[], None]) -> float:
    """Run `work` and sample this process's resident host memory every millisecond."""
    # A real driver's pinned memory can count as shared memory. The stub keeps device memory there.
    fields = ("RssAnon",) if hasattr(ctypes.CDLL(None), "stub_host_address") else ("RssAnon", "RssShmem")

    def resident_kb() -> int:
        lines = Path("/proc/self/status").read_text().splitlines()
        return sum(int(line.split()[1]) for line in lines if line.startswith(fields))

    def sample() -> None:
        while not done.wait(0.001):
            samples.append(resident_kb())

    samples, done = [resident_kb()], threading.Event()
    threading.Thread(target=sample, daemon=True).start()
    try:
        work()
    finally:
        done.set()
    return round((max(*samples, resident_kb()) - samples[0]) * 1024 / 1e6, 1)


def _run_role(role: str, state_mb: int, folder: Path) -> None:
    import torch
    import torch.distributed as dist

    from keepstep.worker.session.recovery.device_transfer import chunk_checksum
    from keepstep.worker.tensors.fingerprint import digest
    from keepstep.worker.transfer import StateServer, TensorSpec, TransferManifest, receive
    from keepstep.worker.transfer.device_copy import DeviceCopy
    from keepstep.worker.transfer.staging import ReceiveBuffers, outgoing

    torch.cuda.set_device(ROLES.index(role))
    store, never = dist.FileStore(str(folder / "store")), threading.Event()
    # A single tensor is the worst case for staging.
    state = torch.empty((state_mb << 20) // 8, dtype=torch.int64, device="cuda")
    spec = TensorSpec("state", "int64", tuple(state.shape), state.nbytes)
    manifest = TransferManifest(tensors=(spec,), values=b"", step=0, lineage="")
    if role == "source":
        store.set("digest", digest(torch.arange(state.numel(), out=state)))
        store.set("token", secrets.token_hex())
    token = store.get("token").decode()

    def nccl() -> None:
        copy = DeviceCopy(store, "copy", checksum=chunk_checksum, cancelled=never, timeout_s=TIMEOUT_S)
        buffer = outgoing(state)
        assert not isinstance(buffer, memoryview)
        if failure := (copy.send if role == "source" else copy.receive)([buffer.data]):
            raise RuntimeError(failure)

    def tcp() -> None:
        if role == "source":
            with contextlib.closing(StateServer("127.0.0.1", token)) as server:
                server.offer("state", manifest, [outgoing(state)])
                store.set("address", server.address)
                store.get("received")
        else:
            landing = ReceiveBuffers([state])
            receive(
                [store.get("address").decode()], token, "state", manifest, landing.views, TIMEOUT_S, never
            )
            landing.commit()
            store.set("received", "1")

    results = {}
    for transport in (tcp, nccl):
        if role == "target":
            state.zero_()
        results[transport.__name__] = peak_growth_mb(transport)
        if digest(state) != store.get("digest").decode():
            raise RuntimeError(f"the {role}'s state is wrong after the {transport.__name__} transfer")
    (folder / role).write_text(json.dumps(results))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--state-mb", type=int, default=2048)
    parser.add_argument("--role", choices=ROLES, help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.role:
        _run_role(args.role, args.state_mb, args.folder)
    else:
        print(json.dumps(measure(args.state_mb)))
