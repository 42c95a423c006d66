"""Decorators that build click commands from annotated functions.

A parameter is declared as `Annotated[TYPE, Option(...)]` or `Annotated[TYPE, Argument(...)]`, and is required
unless it has a default. A first parameter named `ctx` receives the `click.Context`. A parameter whose type is a
dataclass is a group of options: its fields are declared like parameters, and their names are unique in the command.

Numbers accept the spellings of `keepstep.inputs.quantities`. An `int` is a count. A `float` is a plain number,
unless its metavar is DURATION (seconds) or MONEY. A `Path`, or text with DIR or FILE as its metavar, refuses URLs.
"""

from __future__ import annotations

import dataclasses
import inspect
import math
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import click

from keepstep.cli.output import echo_document
from keepstep.exit_codes import EXIT_USAGE
from keepstep.inputs import quantities
from keepstep.inputs.limits import MAX_NUMBER_DIGITS
from keepstep.ledger.urls import require_path


class CommandExit(Exception):  # noqa: N818
    """Ends the command with an exit code and no message."""

    def __init__(self, code: int) -> None:
        self.code = code


class Option:
    """Declares an option. Without `flags`, it is named after its parameter. `settings` are passed to click."""

    def __init__(self, *flags: str, min: float | None = None, max: float | None = None, **settings: Any):
        self.flags = flags
        self.min = min
        self.max = max
        self.settings = settings


class Argument(Option):
    """Declares a positional argument. It needs `metavar` and `help`."""


class _DescribedArgument(click.Argument):
    """An argument with a help text, which click itself has only since 8.5."""

    def __init__(self, name: str, *, help: str, **settings: Any) -> None:
        super().__init__([name], **settings)
        self._description = f"{help}  [required]" if self.required else help

    def get_usage_pieces(self, ctx: click.Context) -> list[str]:
        metavar = self.human_readable_name
        return [metavar if self.required or metavar.startswith("[") else f"[{metavar}]"]

    def get_help_record(self, ctx: click.Context) -> tuple[str, str]:
        return self.human_readable_name, self._description


class _LocalPath(click.Path):
    """A path that is not a URL. `label` names the parameter in errors."""

    def __init__(self, label: str, **settings: Any) -> None:
        super().__init__(**settings)
        self._label = label.strip("[]")

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str):
            require_path(value, self._label)
        return super().convert(value, param, ctx)


class CliCommand(click.Command):
    """A command whose help page lists its arguments and options in sections."""

    def help_sections(self, ctx: click.Context) -> dict[str, list[tuple[str, str]]]:
        """Return the rows of the help page by heading."""
        sections: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": []}
        for parameter in self.get_params(ctx):
            if row := parameter.get_help_record(ctx):
                sections["Options" if isinstance(parameter, click.Option) else "Arguments"].append(row)
        return sections

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for heading, rows in self.help_sections(ctx).items():
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)


class CliGroup(click.Group):
    """A command with subcommands, which are listed in the order of their definition."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        # Before 8.2, click reports success for a missing subcommand.
        if not args and self.no_args_is_help:
            echo_document(ctx.get_help(), err=True)
            raise CommandExit(EXIT_USAGE)
        return super().parse_args(ctx, args)


def command(
    parent: click.Group | None = None,
    *,
    name: str | None = None,
    cls: type[click.Command] = CliCommand,
    **settings: Any,
) -> Callable[[Callable[..., Any]], Any]:
    """Return a decorator that turns a function into a command. Its docstring is the help text.

    Args:
        parent: The group to add the command to.
        name: The command's name, if it is not the function's.
        cls: The command's class, which receives `settings`.
    """

    def build(function: Callable[..., Any]) -> click.Command:
        parameters = inspect.signature(function, eval_str=True).parameters
        declared = [member for key in parameters if key != "ctx" for member in _members(parameters[key])]

        def call(**values: Any) -> Any:
            for key, parameter in parameters.items():
                if key == "ctx":
                    values[key] = click.get_current_context()
                elif _is_option_group(parameter):
                    fields = {member.name: values.pop(member.name) for member in _members(parameter)}
                    values[key] = parameter.annotation(**fields)
            return function(**values)

        description = inspect.getdoc(function) or ""
        built = cls(
            name or function.__name__,
            callback=call,
            params=[_click_parameter(parameter) for parameter in declared],
            help=description,
            short_help=description.partition("\n")[0],  # otherwise click truncates it to fit the line
            **settings,
        )
        if parent is not None:
            parent.add_command(built)
        return built

    return build


def _is_option_group(parameter: inspect.Parameter) -> bool:
    return dataclasses.is_dataclass(parameter.annotation)


def _members(parameter: inspect.Parameter) -> list[inspect.Parameter]:
    """Return the fields of a group of options, or else the parameter itself."""
    if not _is_option_group(parameter):
        return [parameter]
    annotations = get_type_hints(parameter.annotation, include_extras=True)
    fields = inspect.signature(parameter.annotation).parameters
    return [field.replace(annotation=annotations[name]) for name, field in fields.items()]


def _click_parameter(parameter: inspect.Parameter) -> click.Parameter:
    kind, declared = get_args(parameter.annotation)
    if type(None) in get_args(kind):
        kind = get_args(kind)[0]
    settings = {**declared.settings, "required": parameter.default is parameter.empty}
    if parameter.default not in (parameter.empty, None):
        settings["default"] = parameter.default
    is_list = get_origin(kind) is list
    if is_list:
        [kind] = get_args(kind)
        settings["callback"] = lambda ctx, param, values: list(values) or None
    if isinstance(declared, Argument):
        value_type = _click_type(kind, declared, settings["metavar"])
        return _DescribedArgument(parameter.name, type=value_type, nargs=-1 if is_list else 1, **settings)
    flags = declared.flags or [f"--{parameter.name.replace('_', '-')}"]
    if kind is bool:
        return click.Option([parameter.name, *flags], is_flag=True, **settings)
    return click.Option(
        [parameter.name, *flags],
        type=_click_type(kind, declared, flags[0]),
        multiple=is_list,
        show_default=settings.get("default", "") != "" and "[default:" not in settings.get("help", ""),
        **settings,
    )


def _click_type(kind: Any, declared: Option, label: str) -> Any:
    """Return the click type for a Python type. `label` names the parameter in errors."""
    if kind is Path:
        return _LocalPath(label, path_type=Path)
    if kind is str and re.search(r"DIR\b|^FILE$", declared.settings.get("metavar") or ""):
        return _LocalPath(label, readable=False)
    if get_origin(kind) is Literal:
        return click.Choice(get_args(kind))
    if kind not in (int, float):
        return kind
    parse = _count if kind is int else _BY_METAVAR.get(declared.settings["metavar"], quantities.number)
    number_range: Any = click.IntRange if kind is int else click.FloatRange
    is_bounded = declared.min is not None or declared.max is not None
    # Click shows the bounds of every range in the help, even if it has none.
    base: Any = number_range if is_bounded else type(click.INT if kind is int else click.FLOAT)

    class Quantity(base):
        def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
            return super().convert(parse(value, label) if isinstance(value, str) else value, param, ctx)

    return Quantity(declared.min, declared.max) if is_bounded else Quantity()


def _count(text: str, name: str) -> int:
    bound = 10**MAX_NUMBER_DIGITS
    return quantities.count(text, name, least=-bound, most=bound)


def _time_limit_s(text: str, name: str) -> float:
    if text.strip().lower().removeprefix("+") in ("inf", "infinity"):
        return math.inf
    return quantities.duration_s(text, name, bare_unit_s=1.0)


_BY_METAVAR: dict[str, Callable[[str, str], float]] = {"DURATION": _time_limit_s, "MONEY": quantities.money}
