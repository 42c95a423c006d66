"""A rank's exit handlers work as usual, although Keepstep tracks what they refer to."""

from __future__ import annotations

import subprocess
import sys
import textwrap

PREAMBLE = """
import atexit, pickle
import keepstep.worker.process.forked_children

class Resource:
    def close(self, *args, **kwargs):
        print("closed", *args, *kwargs.values(), flush=True)

    def __del__(self):
        print("freed", flush=True)
"""


def output_of(script: str) -> list[str]:
    command = [sys.executable, "-c", PREAMBLE + textwrap.dedent(script)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert not done.stderr
    return done.stdout.splitlines()


def test_handler_gets_its_arguments_and_is_then_freed() -> None:
    script = """
        atexit.register(Resource().close, 1, register=2)
        print("registered")
    """
    assert output_of(script) == ["registered", "closed 1 2", "freed"]


def test_unregistering_frees_a_handler_and_its_arguments() -> None:
    script = """
        resource = Resource()
        atexit.register(resource.close, Resource())
        atexit.unregister(resource.close)
        del resource
        print("unregistered")
    """
    assert output_of(script) == ["freed", "freed", "unregistered"]


def test_register_is_still_a_decorator_that_can_be_pickled() -> None:
    script = """
        @pickle.loads(pickle.dumps(atexit.register))
        def report():
            print("reported")

        report()
    """
    assert output_of(script) == ["reported", "reported"]
