"""Make every numeric option and argument of a command accept the spellings of `keepstep.inputs.quantities`.

A command declares a plain `int` or `float`. An `int` is a count. A `float` is a number, unless its metavar
makes it a duration in seconds or a price. Typer still checks `min` and `max`, and shows them in the help.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from typing import Any

from keepstep.inputs import quantities
from keepstep.inputs.limits import MAX_NUMBER_DIGITS

_Parse = Callable[[str, str], float]


def _count(text: str, name: str) -> int:
    bound = 10**MAX_NUMBER_DIGITS
    return quantities.count(text, name, least=-bound, most=bound)


def _time_limit_s(text: str, name: str) -> float:
    if text.strip().lower().removeprefix("+") in ("inf", "infinity"):
        return math.inf
    return quantities.duration_s(text, name, bare_unit_s=1.0)


_BY_METAVAR: dict[str, _Parse] = {
    "DURATION": _time_limit_s,
    "MONEY": quantities.money,
}


def use_shared_parsers(command: Any) -> None:
    """Put a shared parser in front of Typer's conversion of each numeric parameter."""
    for parameter in command.params:
        kind = parameter.type.name
        if kind.startswith("int"):
            _parse_first(parameter, _count)
        elif kind.startswith("float"):
            _parse_first(parameter, _BY_METAVAR.get(parameter.metavar, quantities.number))


def _parse_first(parameter: Any, parse: _Parse) -> None:
    original = parameter.type
    name = parameter.opts[0] if parameter.param_type_name == "option" else parameter.human_readable_name

    def convert(value: Any, param: Any, ctx: Any) -> Any:
        return original.convert(parse(value, name) if isinstance(value, str) else value, param, ctx)

    # Typer's parameter types are private and shared between parameters, so a copy is changed.
    parameter.type = copy.copy(original)
    parameter.type.convert = convert
