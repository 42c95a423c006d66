"""Build the command with which another node joins a job, and the advice that fits the job's origin."""

from __future__ import annotations

import shlex
import socket
from collections.abc import Mapping

from keepstep.config.addresses import is_wildcard
from keepstep.config.options import RunOptions
from keepstep.core.origin import SUBMIT_KUBERNETES, SUBMIT_SLURM, JobOrigin
from keepstep.ledger.rundir import RunDirectory
from keepstep.wire.transport.address import format_address

# What a Slurm job for another node takes over from this one.
_SRUN_OPTIONS = {
    "--partition": "SLURM_JOB_PARTITION",
    "--account": "SLURM_JOB_ACCOUNT",
    "--gpus-per-node": "SLURM_GPUS_ON_NODE",
}


def join_url(options: RunOptions, bound: tuple[str, int]) -> str:
    """Return the controller's URL for other machines, given the host and the port that it listens on."""
    host, port = bound
    names = ((options.endpoint or options.bind).host, host, socket.gethostname())
    reachable = next(name for name in names if not is_wildcard(name))
    return f"{'https' if options.trust.tls else 'http'}://{format_address(reachable, port)}"


def agent_arguments(options: RunOptions, url: str) -> list[str]:
    """Return the arguments of `keepstep` for an agent that can replace one of the job's nodes."""
    token_file = RunDirectory(options.run_dir).token_file.absolute()
    words = ["agent", "--join", url, "--token-file", str(token_file), "--slots", str(options.ranks_per_node)]
    if (tls := options.trust.tls) is not None:
        words += ["--tls-cert", str(tls.cert), "--tls-key", str(tls.key), "--tls-ca", str(tls.ca)]
    return words


def add_node_advice(origin: JobOrigin, options: RunOptions, url: str, environ: Mapping[str, str]) -> str:
    """Return how the job gets another node, as a clause that ends with the command to run, if there is one."""
    if origin.command == SUBMIT_SLURM:
        return "the job asks Slurm for another node by itself"
    if origin.command == SUBMIT_KUBERNETES:
        from keepstep.platforms.kubernetes.manifests import nodes_job  # most jobs need not pay for the import

        return f"the Job {nodes_job(options.job)} replaces its pods by itself"
    if not options.workers_may_outlive:
        return "no other node can join, because the job was started without --bind"
    command = ["keepstep", *agent_arguments(options, url)]
    if origin.slurm_job is not None:
        inherited = (f"{flag}={environ[name]}" for flag, name in _SRUN_OPTIONS.items() if environ.get(name))
        # Without --exclusive, Slurm may choose a node that the job already has.
        command = ["srun", "--nodes=1", "--exclusive", "--mem=0", *inherited, *command]
    return f"add a node with {shlex.join(command)}"
