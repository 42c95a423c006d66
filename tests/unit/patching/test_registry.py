"""An adapter installs wholly or not at all, and its errors never reach the script."""

import importlib
import sys

import pytest

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.registry import IntegrationRegistry

SOURCE = """
sent = []

class Client:
    def send(self, value):
        sent.append(value)
        return 1 / value

def connect():
    return "real"
"""


@pytest.fixture
def adapted(tmp_path, monkeypatch):
    """Return a function that imports a library under an adapter, and returns it with the reports."""
    monkeypatch.syspath_prepend(tmp_path)

    def adapt(install, targets=("Client.send",), *, is_installed=True):
        (tmp_path / "some_library.py").write_text(SOURCE)
        if is_installed:
            (tmp_path / "some_library-2.1.dist-info").mkdir()
            (tmp_path / "some_library-2.1.dist-info/METADATA").write_text(
                "Name: some_library\nVersion: 2.1\n"
            )
        reports = []
        registry = IntegrationRegistry(reports.append)
        adapter = Adapter(
            module="some_library", targets=targets, install=install, consequence="runs are lost"
        )
        registry.watch(
            Integration(
                name="Some", distributions=("some_library",), tested=("1.0",), purpose="", adapters=(adapter,)
            )
        )
        importlib.invalidate_caches()
        library = importlib.import_module("some_library")
        assert library.connect() == "real"
        registry.torch_is_ready()
        return library, reports

    yield adapt
    del sys.modules["some_library"]


def patch_both(module, patches):
    patches.function(module, "connect", lambda original: "patched")
    patches.method(module.Client, "send", lambda original, *args: "patched")


def handled_by(handler):
    return lambda module, patches: patches.method(module.Client, "send", handler)


def test_untested_version_keeps_an_adapter_whose_targets_exist(adapted):
    library, reports = adapted(patch_both)
    assert (library.connect(), library.Client().send(1), reports) == ("patched", "patched", [])


def test_missing_target_is_reported_with_version_and_consequence(adapted):
    library, reports = adapted(patch_both, ("connect", "Client.flush"))
    assert library.connect() == "real"
    assert reports == [
        "the integration of Some 2.1 does not work (it has no some_library.Client.flush), so runs are lost. "
        "Tested versions: 1.0"
    ]


def test_own_module_with_the_name_of_a_library_is_not_reported(adapted):
    library, reports = adapted(patch_both, ("Client.flush",), is_installed=False)
    assert (library.connect(), reports) == ("real", [])


def test_failed_installation_is_undone(adapted):
    def install(module, patches):
        patch_both(module, patches)
        patches.assign(module.Client, "added", True)
        raise ValueError("too many values")

    library, (report,) = adapted(install)
    assert (library.connect(), library.Client().send(2)) == ("real", 0.5)
    assert not hasattr(library.Client, "added") and "too many values" in report


@pytest.mark.parametrize(
    "handler",
    [lambda original, client, value: client.renamed, lambda original, *args: original(*args)[0]],
    ids=["before the call", "after the call"],
)
def test_failing_handler_runs_the_original_once(adapted, handler):
    library, reports = adapted(handled_by(handler))
    assert [library.Client().send(2), library.Client().send(4)] == [0.5, 0.25]
    assert library.sent == [2, 4] and len(reports) == 1


def fail_in_cleanup(original, client, value):
    try:
        return original(client, value)
    finally:
        client.renamed()


@pytest.mark.parametrize("handler", [lambda original, *args: original(*args), fail_in_cleanup])
def test_error_of_the_library_reaches_the_script(adapted, handler):
    library, reports = adapted(handled_by(handler))
    with pytest.raises(ZeroDivisionError):
        library.Client().send(0)
    assert library.sent == [0] and len(reports) == (handler is fail_in_cleanup)
