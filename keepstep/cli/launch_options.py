"""The options and help pages of `keepstep run`, `controller` and `agent`, built from `SETTINGS`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

from keepstep.cli.declaration import CliCommand
from keepstep.cli.output import echo_document, warn
from keepstep.config.settings import (
    ALL_COMMANDS,
    ARGUMENTS_ONLY,
    JOB_COMMANDS,
    RUN_ONLY,
    SETTINGS,
    Flag,
    Group,
)
from keepstep.config.settings_file import DEFAULT_FILE
from keepstep.config.torchrun_flags import WITHOUT_EFFECT
from keepstep.ledger.urls import require_path

_HIDDEN_TORCHRUN_VALUES = (*WITHOUT_EFFECT, "master_addr", "master_port", "local_addr", "role")

FLAGS: tuple[Flag, ...] = (
    Flag(
        name="join",
        group=Group.JOB,
        commands=("agent",),
        metavar="URL",
        description="Address of the controller, as HOST:PORT or a URL. Required.",
    ),
    *ARGUMENTS_ONLY,
    *SETTINGS,
    Flag(
        name="config",
        group=Group.JOB,
        commands=ALL_COMMANDS,
        metavar="FILE",
        unset=f"{DEFAULT_FILE}, if it exists",
        description="Settings file.",
    ),
    Flag(
        name="module",
        group=Group.JOB,
        commands=JOB_COMMANDS,
        short="-m",
        description="Run SCRIPT as a Python module, like python -m.",
    ),
    Flag(
        name="no-python",
        group=Group.JOB,
        commands=JOB_COMMANDS,
        description="Run SCRIPT as an executable, without the Python interpreter.",
    ),
    Flag(
        name="take-over",
        group=Group.CLUSTER,
        commands=("controller",),
        metavar="DIR",
        description="Resume a job from the failover state in this directory, ignoring other options. "
        "Agents use this to replace a failed controller.",
    ),
    Flag(
        name="kubernetes-pods",
        group=Group.CLUSTER,
        commands=("controller",),
        metavar="N",
        description="Run in the Kubernetes Job named by --job, which has this many node pods. Set by keepstep "
        "submit kubernetes.",
    ),
    Flag(
        name="kubernetes-node",
        group=Group.CLUSTER,
        commands=("agent",),
        metavar="NAME",
        description="Run in a pod on this Kubernetes node. Set by keepstep submit kubernetes.",
    ),
    Flag(
        name="local-ranks-filter",
        group=Group.LOGGING,
        commands=RUN_ONLY,
        metavar="LIST",
        unset="all",
        description="Slots whose output is shown on the console, such as 0,1.",
    ),
    Flag(
        name="standalone",
        group=Group.TORCHRUN,
        commands=RUN_ONLY,
        description="Under srun, run a separate job in each task. Elsewhere it is not needed.",
    ),
    Flag(
        name="rdzv-id",
        group=Group.TORCHRUN,
        commands=RUN_ONLY,
        metavar="NAME",
        description="Job name, if --job is not given.",
    ),
    Flag(
        name="virtual-local-rank",
        group=Group.TORCHRUN,
        commands=RUN_ONLY,
        description="Show each worker only its own GPU, and set LOCAL_RANK=0.",
    ),
    Flag(name="run-path", group=Group.TORCHRUN, commands=RUN_ONLY),
    *(
        Flag(name=key.replace("_", "-"), group=Group.TORCHRUN, commands=RUN_ONLY, metavar="TEXT")
        for key in _HIDDEN_TORCHRUN_VALUES
    ),
)
_ALIASES = {("controller", "log-dir"): ["--run"]}

_COMMON_HEADING = "Common options"
_EPILOG = (
    "Most options can also be set in the environment (--token-file as KEEPSTEP_TOKEN_FILE) or in the [run] "
    f"table of {DEFAULT_FILE} (as token_file). A flag overrides the environment, which overrides the file. "
    "A DURATION is a number of seconds, or has units, such as 10min or 1h30min."
)


class ScriptCommand(CliCommand):
    """A command that ends with SCRIPT [ARGS]. The script gets the same `args` as under torchrun."""

    allow_interspersed_args = False  # arguments after SCRIPT go to the script

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        rest: list[str] = super().parse_args(ctx, list(args))
        passed = list(ctx.params.get("args") or ())
        # torchrun drops one `--` next to the script: the one before it, or else the one after it.
        before_script = args[: len(args) - len(passed) - 1]
        if passed[:1] == ["--"] and before_script[-1:] != ["--"] and not ctx.allow_interspersed_args:
            ctx.params["args"] = passed[1:]
            warn(
                "the -- after the script is dropped, as by torchrun: to keep it, put another -- before the script"
            )
        return rest


class LaunchCommand(ScriptCommand):
    """A command that accepts every flag of `FLAGS` that lists it.

    The command's function finds the flags in `ctx.obj`, as text by key. A flag that was not given is absent.
    The help page lists the `common_flags` first, instead of in their groups. If there are any, `-h` lists only those.
    """

    EPILOG = _EPILOG

    def __init__(self, name: str, common_flags: Sequence[str] = (), **kwargs: Any) -> None:
        super().__init__(name, **{**kwargs, "epilog": self.EPILOG})
        self._common_flags = common_flags
        self._options = [(flag, _option(flag, name)) for flag in self.accepted_flags(name)]
        self.params.extend(option for _, option in self._options)
        if common_flags:  # click's own help option then keeps only --help
            self.params.append(
                click.Option(
                    ["-h"],
                    is_flag=True,
                    is_eager=True,
                    expose_value=False,
                    callback=self._show_common_options,
                    help="Show only the common options and exit.",
                )
            )

    def _show_common_options(self, ctx: click.Context, _: click.Parameter, is_given: bool) -> None:
        if not is_given or ctx.resilient_parsing:
            return
        formatter = ctx.make_formatter()
        self.format_usage(ctx, formatter)
        self.format_help_text(ctx, formatter)
        with formatter.section(_COMMON_HEADING):
            formatter.write_dl(self.help_sections(ctx)[_COMMON_HEADING])
        formatter.write_paragraph()
        formatter.write_text(f"Run `{ctx.command_path} --help` for all options.")
        echo_document(formatter.getvalue())
        ctx.exit()

    def accepted_flags(self, name: str) -> Sequence[Flag]:
        return [flag for flag in FLAGS if name in flag.commands]

    def invoke(self, ctx: click.Context) -> Any:
        values = {flag.key: ctx.params.pop(flag.key) for flag, _ in self._options}
        ctx.obj = {key: str(value) for key, value in values.items() if value not in (None, False)}
        for flag, _ in self._options:
            if flag.metavar in ("DIR", "FILE") and flag.key in ctx.obj:
                require_path(ctx.obj[flag.key], f"--{flag.name}")
        return super().invoke(ctx)

    def help_sections(self, ctx: click.Context) -> dict[str, list[tuple[str, str]]]:
        """List the flags by group, without their underscore spellings."""
        headings = ("Arguments", _COMMON_HEADING, *(group.value for group in Group))
        sections: dict[str, list[tuple[str, str]]] = {heading: [] for heading in headings}
        for flag, option in self._options:
            if not option.hidden:
                names = ", ".join(name for name in option.opts if "_" not in name)
                heading = _COMMON_HEADING if flag.name in self._common_flags else flag.group.value
                sections[heading].append((f"{names} {flag.metavar}".rstrip(), option.help or ""))
        generated = {flag.key for flag, _ in self._options}
        for parameter in self.get_params(ctx):
            if parameter.name not in generated and (row := parameter.get_help_record(ctx)):
                sections[Group.JOB.value if isinstance(parameter, click.Option) else "Arguments"].append(row)
        return sections


def _option(flag: Flag, command: str) -> click.Option:
    names = [*([flag.short] if flag.short else []), *_ALIASES.get((command, flag.name), []), f"--{flag.name}"]
    if command != "agent" and flag.key != flag.name:
        names.append(f"--{flag.key}")  # torchrun accepts underscores too
    default = f" [default: {flag.default_help}]" if flag.metavar and flag.default_help else ""
    return click.Option(
        param_decls=[flag.key, *names],
        is_flag=None if flag.metavar else True,  # False would make the value optional
        metavar=flag.metavar or None,
        help=flag.description + default,
        hidden=not flag.description,
    )
