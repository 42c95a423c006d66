"""For each target on the command line: remove it in a forked process, install Keepstep's hooks there, and train."""

import contextlib
import ctypes
import functools
import gc
import importlib
import importlib.util
import inspect
import os
import sys
import traceback
from types import ModuleType

import torch

from keepstep.patching.declarations import locate
from keepstep.transparent import hooks, notices, sandbox
from keepstep.transparent.integrations import catalog


def train():
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for batch in torch.utils.data.DataLoader(torch.ones(4, 2), 2):
        model(batch).sum().backward()
        optimizer.step()
    return model.weight.tolist()


def imitate(target):
    """Create a target of a library that needs a GPU."""
    module, _, path = target.partition(":")
    for name in (module.partition(".")[0], module):
        owner = sys.modules.setdefault(name, ModuleType(name))
        owner.__version__ = "1.0"
    for name in path.split("."):
        if name not in vars(owner):
            setattr(owner, name, type(name, (), {}) if name[0].isupper() else lambda *args: None)
        owner = getattr(owner, name)


class Missing:
    """Hides a method, also one that its class inherits."""

    def __get__(self, instance, owner):
        raise AttributeError


def assign(owner, name, value):
    try:
        setattr(owner, name, value)
    except TypeError:  # an immutable class
        gc.get_referents(vars(owner))[0][name] = value
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(owner))


@contextlib.contextmanager
def removed(target):
    """A release that lacks the target would not call it either, so it returns before the library is used."""
    owner, name = locate(target)
    value = inspect.getattr_static(owner, name)
    if isinstance(owner, type):
        assign(owner, name, Missing())
    else:
        delattr(owner, name)
    yield
    assign(owner, name, value)


def check(integration, adapter, target):
    shared = {
        name for other in integration.adapters if other is not adapter for name in other.qualified_targets()
    }
    own = [locate(name) for name in adapter.qualified_targets() if name not in shared]
    before = [inspect.getattr_static(*place) for place in own]
    with removed(target):
        catalog.install()
    assert [inspect.getattr_static(*place) for place in own] == before, "it is partly installed"
    library = f"{integration.name} {integration.version_providing(adapter.module)}"
    assert any(library in text and adapter.consequence in text for text in notices.take_unsent())
    assert train() == EXPECTED


def check_intact():
    catalog.install()
    sandbox.record_start()  # patches the native file functions
    failures = [text for text in notices.take_unsent() if " 1.0 " not in text]
    assert not failures, failures


def passes(function):
    if pid := os.fork():
        return os.waitpid(pid, 0)[1] == 0
    try:
        function()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


torch.set_num_threads(1)
EXPECTED = train()
adapters = [(integration, adapter) for integration in catalog.built_in() for adapter in integration.adapters]
importlib.import_module("tests.stacks.scripts.mosaic_library")
absent = []
for _, adapter in adapters:
    package = adapter.module.partition(".")[0]
    if package != "torchtitan" and importlib.util.find_spec(
        package
    ):  # this lane's release has no CUDA graphs
        importlib.import_module(adapter.module)
    else:
        absent += adapter.qualified_targets()
for target in absent:
    imitate(target)
hooks._patch_torch(hooks._Hooks(None))
print("nothing", passes(check_intact), flush=True)
for integration, adapter in adapters:
    for target in adapter.qualified_targets():
        if target in sys.argv[1:]:
            print(target, passes(functools.partial(check, integration, adapter, target)), flush=True)
