"""A script gets the same arguments as under torchrun."""

from __future__ import annotations

import argparse

import pytest

from keepstep.cli.main import app


def under_torchrun(words):
    parser = argparse.ArgumentParser()
    parser.add_argument("script")
    parser.add_argument("args", nargs=argparse.REMAINDER)
    return parser.parse_args(words).args


@pytest.mark.parametrize(
    "name", ["run", "controller", "prove", "replicas", "submit slurm", "submit kubernetes"]
)
@pytest.mark.parametrize(
    "line", ["s -- --depth=2", "s a -- b", "s -- -- a", "-- s -- a", "s -- a -- b", "s --", "s", "s --help"]
)
def test_a_double_dash_is_dropped_where_torchrun_drops_it(name, line):
    command = app
    for word in name.split():
        command = command.get_command(None, word)
    parsed = command.make_context(name, line.split())
    assert list(parsed.params["args"] or ()) == under_torchrun(line.split())
