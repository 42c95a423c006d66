"""Resolve the options of `keepstep run`, completing them from the Slurm step if there is one."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

from keepstep.config.addresses import Endpoint
from keepstep.config.auth import TOKEN_VARIABLE
from keepstep.config.explicit import explicit_settings
from keepstep.config.options import RunOptions
from keepstep.config.settings import resolve
from keepstep.config.srun import rendezvous, sweep
from keepstep.config.srun.layout import binding_warning, has_endpoint, is_manual, layout
from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_USAGE
from keepstep.ledger.rundir import DEFAULT_PARENT, RunDirectory, new_token
from keepstep.platforms.slurm.allocation import (
    SlurmStep,
    current_step,
    default_port,
    node_address,
    terminate_other_tasks,
)

# Set for workers and backfill jobs, which inherit the variables of the step that runs their agent.
_NESTED = ("KEEPSTEP_PAGE", "KEEPSTEP_SOCKET", "KEEPSTEP_FILL")


class Resolver(Protocol):
    """`resolve_run_options`, bound to a script."""

    def __call__(
        self, given: Mapping[str, str | None], *, environ: MutableMapping[str, str]
    ) -> RunOptions: ...


@contextlib.contextmanager
def options_in_step(
    resolver: Resolver,
    given: Mapping[str, str | None],
    environ: MutableMapping[str, str],
    directory: Path,
    notify: Callable[[str], None],
    command: Sequence[str] = (),
) -> Iterator[RunOptions | None]:
    """Yield the job's options, or None if another task of the step is this node's launcher.

    The context lasts as long as the job, and removes the shared token afterwards. Tasks that differ in `command`, the
    script with its arguments, are separate jobs.

    Raises:
        UsageError: For a bad option, or a step that Keepstep cannot use.
        ProtectionError: If the first node's token does not arrive.
    """
    step = None if any(name in environ for name in _NESTED) else current_step(environ)
    if step is None:
        yield resolver(given, environ=environ)
        return
    settings = resolve(given, environ, directory, given.get("config"))
    explicit = explicit_settings(given, environ, directory)
    if is_manual(step, explicit, settings):
        yield resolver(given, environ=environ)
        return
    has_token = TOKEN_VARIABLE in environ or settings["token_file"] is not None
    # --log-dir comes second, because it may be local to each node.
    folders = [directory / DEFAULT_PARENT, *filter(None, [settings["log_dir"]])]
    if command and "nnodes" not in explicit and not has_endpoint(explicit):
        # With a token, the nodes need not share a directory.
        tasks = (step.tasks_per_node or 1) if has_token else step.tasks
        parents = [Path(tempfile.gettempdir())] if has_token else folders
        if sweep.is_sweep(step, command, tasks, parents, notify):
            notify(
                "warning: the tasks of this Slurm step have different arguments, so each is a separate job, as with "
                f"--standalone. For one job with the first task's arguments, {_how_to_join(step, has_token)}"
            )
            yield resolver(given, environ=environ)
            return
    inferred = layout(step, explicit, settings)
    if step.local_task > 0:
        notify(
            f"task {step.local_task} on this node exits, because task 0 starts the node's ranks; "
            "for one job per task, add --standalone"
        )
        yield None
        return
    if (warning := binding_warning(step)) is not None:
        notify(f"warning: {warning}")
    if len(step.nodes) == 1:
        yield resolver({**given, **inferred}, environ=environ)
        return
    if not {"job", "rdzv_id", "log_dir"} & explicit.keys():
        inferred["rdzv_id"] = step.name

    def finish(endpoint: Endpoint | None, variables: MutableMapping[str, str]) -> RunOptions:
        flags = inferred if has_endpoint(explicit) else {**inferred, "rdzv_endpoint": str(endpoint)}
        words = tuple(f"--{key.replace('_', '-')}={text}" for key, text in flags.items())
        return replace(resolver({**given, **flags}, environ=variables), inferred_flags=words)

    port = default_port(step.job, step.number)
    if has_token:
        endpoint = None if has_endpoint(explicit) else Endpoint(node_address(step.nodes[0]), port)
        options = finish(endpoint, environ)
        with _ending_step_on_error(step, options, notify):
            yield options
        return
    # Check the options first, so that a mistake ends every node instead of leaving some waiting.
    checked = finish(Endpoint("127.0.0.1", port), {**environ, TOKEN_VARIABLE: new_token()})
    with (
        _ending_step_on_error(step, checked, notify),
        _invitation(step, checked, settings, folders, notify) as invitation,
    ):
        environ[TOKEN_VARIABLE] = invitation.token  # the resolver removes it again
        options = finish(invitation.endpoint, environ)
        token_flag = f"--token-file={RunDirectory(options.run_dir).token_file.absolute()}"
        yield replace(options, inferred_flags=(*options.inferred_flags, token_flag))


def _how_to_join(step: SlurmStep, has_token: bool) -> str:
    """Return the advice that makes one job of tasks with different arguments."""
    if len(step.nodes) == 1:  # --nnodes 1 means a job for each task
        return f"give srun --ntasks=1 and add --nproc-per-node {step.tasks}"
    # Only nodes with equal arguments find each other's generated token.
    return f"add --nnodes {len(step.nodes)}" + ("" if has_token else f" and export {TOKEN_VARIABLE}")


@contextlib.contextmanager
def _ending_step_on_error(
    step: SlurmStep, options: RunOptions, notify: Callable[[str], None]
) -> Iterator[None]:
    """If the controller cannot start, keep the other nodes from waiting for it until --join-timeout."""
    try:
        yield
    except UsageError as error:
        if not step.is_task or options.joins:
            raise
        notify(str(error))  # first, because srun may drop the output of a cancelled step
        terminate_other_tasks(step)
        raise SystemExit(EXIT_USAGE) from None


@contextlib.contextmanager
def _invitation(
    step: SlurmStep,
    options: RunOptions,
    settings: Mapping[str, Any],
    folders: Sequence[Path],
    notify: Callable[[str], None],
) -> Iterator[rendezvous.Invitation]:
    files = rendezvous.candidate_files(step, (options.script, *options.args), folders)
    if options.joins:
        yield rendezvous.await_invitation(files, settings["join_timeout"], notify)
        return
    port = rendezvous.free_port(default_port(step.job, step.number))
    invitation = rendezvous.publish(files, Endpoint(node_address(step.nodes[step.node_index]), port))
    try:
        yield invitation
    finally:
        if step.is_task:  # a wrapper script may repeat the command, and other nodes may be ahead of this one
            rendezvous.withdraw(files)
