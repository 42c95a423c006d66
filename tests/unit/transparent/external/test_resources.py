"""External resources in a process that starts in the sandbox and never imports torch."""

import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import keepstep

ROOT = Path(__file__).resolve().parents[4]
LIBRARY = """
calls = []
def post(value): calls.append(value)
class Client:
    def __init__(self, name): calls.append(name)
    def send(self): calls.append("send")
    @classmethod
    def find(cls): calls.append(cls.__name__)
    @staticmethod
    def check(): calls.append("check")
    @property
    def size(self): calls.append("size")
    async def fetch(self): calls.append("fetch")
"""
START = """
import asyncio, sys, keepstep
from keepstep.transparent import notices, sandbox
from keepstep.transparent.external import service
from keepstep.transparent.integrations import catalog
sandbox.enter()
sandbox.reveal()  # the test's files may be from the clock tick in which this process started
catalog.watch()
from library import Client, calls, post
def take_over():
    sandbox.leave()
    service.after_restore(service.capture())
"""


def notices_of(folder, script):
    (folder / "library.py").write_text(LIBRARY)
    end = "assert 'torch' not in sys.modules\nfor text in notices.take_unsent(): print(text)"
    done = subprocess.run(
        [sys.executable, "-c", f"{START}{textwrap.dedent(script)}\n{end}"],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.slow
def test_every_kind_of_function_is_silent_until_the_take_over(tmp_path):
    script = """
        from library import post as renamed
        @keepstep.register_resource
        class Resource(keepstep.ExternalResource):
            module = "library"
            silenced = ("post", *(f"Client.{name}" for name in "__init__ send find check size fetch".split()))
            def substitute(self, call): return 7
        client = Client("kept")
        dropped = Client("dropped")
        dropped.cycle = dropped
        del dropped
        def use():
            return post(1), renamed(2), client.send(), client.find(), client.check(), client.size, asyncio.run(client.fetch())
        assert set(use()) == {7} and not calls, calls
        take_over()
        use()
        assert calls == ["kept", 1, 2, "send", "Client", "check", "size", "fetch"], calls
    """
    assert notices_of(tmp_path, script) == []


@pytest.mark.slow
def test_failing_hooks_give_one_notice_instead_of_the_real_call(tmp_path):
    script = """
        @keepstep.register_resource
        class Resource(keepstep.ExternalResource):
            module = "library"
            silenced = ("post",)
            substitute = describe_library = attach_library = lambda *args: 1 / 0
        assert post(1) is None and post(2) is None and not calls
        take_over()
        service.capture()
    """
    (notice,) = notices_of(tmp_path, script)
    assert "Resource for library does not work (ZeroDivisionError" in notice


@pytest.mark.slow
def test_a_plugin_works_beside_broken_ones(tmp_path):
    plugin = """
        import keepstep
        class Good(keepstep.ExternalResource):
            module = "library"
            silenced = ("post",)
        class Outdated(Good):
            silenced = ("Client.check", "Client.gone")
    """
    (tmp_path / "plugin.py").write_text(textwrap.dedent(plugin))
    (metadata := tmp_path / "plugin-1.dist-info").mkdir()
    (metadata / "METADATA").write_text("Name: plugin\nVersion: 1\n")
    entries = ("a = absent:Class", "b = plugin", "c = plugin:Outdated", "d = plugin:Good")
    (metadata / "entry_points.txt").write_text("\n".join(("[keepstep.resources]", *entries)))
    absent, no_class, outdated = notices_of(tmp_path, "post(1); Client.check(); assert calls == ['check']")
    assert "the plugin a (absent:Class) cannot be loaded" in absent
    assert "not a subclass" in no_class
    assert "it has no library.Client.gone" in outdated


def test_a_single_name_instead_of_a_tuple_is_rejected():
    class Resource(keepstep.ExternalResource):
        module = "library"
        silenced = "post"

    with pytest.raises(TypeError, match=r"Resource\.silenced must be a tuple of names, not 'post'"):
        keepstep.register_resource(Resource)
