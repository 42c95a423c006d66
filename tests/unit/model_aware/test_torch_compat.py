"""The list of PyTorch internals is complete, matches the installed version and is cheap to check."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from keepstep.worker.process import torch_internals
from tests.support.work import lines_run

PACKAGE = Path(torch_internals.__file__).parents[2]
SOURCES = [path for name in ("worker", "model_aware") for path in (PACKAGE / name).rglob("*.py")]

# Private names that the trainer uses from Python, numpy and Keepstep's own modules.
NOT_FROM_TORCH = {
    *("_DummyThread", "_config", "_exit", "_fields", "_reader", "_registry", "_run_exitfuncs"),
    *("_run_module_as_main", "_rand", "_getframe", "_Environ", "_interactive_cache", "_current_exceptions"),
    *("_inheriting", "_keepstep", "_reduce", "_batches", "_own_rank", "_identity", "_segment"),
    *("_replace", "_bit_generator", "_is_gil_enabled", "_inst", "_current_frames"),
    *("_backend_options", "_fabric", "_group", "_request", "_store", "_uses_pair_communicator"),
    *("_launching", "_rendezvous"),
    # Accelerate and torchdata
    *("_drop_last", "_non_blocking", "_update_state_dict", "_models", "_optimizers", "_shared_state"),
    "_initial_iter_for_state_dict",
}
# Those of multiprocessing's resource sharer, which descriptor_sharing.py checks before it uses them.
NOT_FROM_TORCH |= {"_resource_sharer", "_address", "_listener", "_serve", "_thread"}
# Attributes that PyTorch sets only on some objects, so their absence proves nothing.
OPTIONAL_ATTRIBUTES = {
    *("_comm_ptr", "_add_ephemeral_timeout", "_FR_SELF_RECORDING_BACKENDS"),
    # Listed in CUDA builds only.
    *("_cuda_hasPrimaryContext", "_cuda_synchronize", "_ensure_backend_registered", "_plugins"),
}
# PyTorch has these words too, but Keepstep means Python's names, its own, or parts of names.
HOMONYMS = """
    _T _cache _collections _collections_abc _condition _data _epoch _exception _fields_ _flag _foreach_
    _get_ _get_value _hooks _ident _initializer _local _lock _lru_cache_wrapper _make _name _ns _popen _pos
    _preferred_backend _result _set_sdp_use_ _state _target _tee _val _value_ _wrapper
"""
TORCH = Path(torch.__file__).parent
CHECKED_BY_TESTS = [
    f"{module}.{name}"
    for module, names in torch_internals.NAMES_CHECKED_BY_TESTS.items()
    for name in names.split()
]
LISTED = {
    part
    for name in (
        *torch_internals.INTERNALS,
        *torch_internals.INSTANCE_ATTRIBUTES,
        *torch_internals._PREDECESSORS.values(),
        *CHECKED_BY_TESTS,
    )
    for part in name.split(".")
}


@pytest.mark.skipif(torch_internals.RELEASE < (2, 11), reason="lacks the internals for hot spares")
def test_supported_pytorch_has_all_internals_and_the_check_is_fast() -> None:
    torch_internals.missing()
    assert torch_internals.missing() == []
    assert lines_run(torch_internals.missing) < 15_000


def test_every_imported_private_torch_module_is_listed() -> None:
    listed = " ".join(torch_internals.INTERNALS)
    for path in SOURCES:
        for module in re.findall(
            r"^\s*from (torch[\w.]*\._\w+[\w.]*) import", path.read_text(), re.MULTILINE
        ):
            assert module in listed, f"{path.name} imports {module}: add it to torch_internals.INTERNALS"


@pytest.mark.slow
def test_every_listed_internal_is_still_used() -> None:
    """An obsolete entry would end protection needlessly once PyTorch drops it."""
    unused = {name.rpartition(".")[2] for name in torch_internals.INTERNALS}
    for path in PACKAGE.rglob("*.py"):
        if path.name != "torch_internals.py":
            source = path.read_text(encoding="utf-8")
            unused = {name for name in unused if name not in source}
    assert not unused


def is_private(name: object) -> bool:
    return isinstance(name, str) and name.startswith("_") and not name.startswith("__")


def defined_in(module: ast.Module) -> set[str]:
    """Return the names of the module's functions and classes, and the attributes that its classes define."""
    names = set()
    for node in ast.walk(module):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            names.add(node.name)
        if isinstance(node, ast.ClassDef):
            fields = [part for part in node.body if isinstance(part, ast.Assign | ast.AnnAssign)]
            inside = [leaf for field in fields for leaf in ast.walk(field)]
            names |= {leaf.id for leaf in inside if isinstance(leaf, ast.Name)}
            names |= {str(leaf.value) for leaf in inside if isinstance(leaf, ast.Constant)}  # __slots__
        if isinstance(node, ast.FunctionDef) and node.name == "__init__":
            stored = [leaf for leaf in ast.walk(node) if isinstance(leaf, ast.Attribute)]
            names |= {leaf.attr for leaf in stored if isinstance(leaf.ctx, ast.Store)}
    return names


def foreign_private_names(module: ast.Module) -> set[str]:
    """Return private names used but not defined here: `x._name`, `getattr(x, "_name")`,
    `x.__dict__["_name"]`.
    """
    names: set[object] = set()
    for node in ast.walk(module):
        match node:
            case ast.Attribute(attr=name):
                names.add(name)
            case ast.Call(
                func=ast.Name(id="getattr" | "hasattr" | "setattr"), args=[_, ast.Constant(name), *_]
            ):
                names.add(name)
            case ast.Subscript(value=ast.Attribute(attr="__dict__"), slice=ast.Constant(name)):
                names.add(name)
            case ast.ImportFrom(module=str(source), names=imported) if source.startswith("torch"):
                names |= {alias.name for alias in imported}
    return {str(name) for name in names if is_private(name)} - defined_in(module)


@pytest.mark.slow
def test_every_used_private_torch_name_is_listed() -> None:
    used = {
        str(path.relative_to(PACKAGE)): foreign_private_names(ast.parse(path.read_text()))
        - NOT_FROM_TORCH
        - OPTIONAL_ATTRIBUTES
        for path in SOURCES
        # The first is the check itself. The second targets past releases, which no longer change.
        if path.name not in ("torch_compat.py", "legacy_fsdp.py")
    }
    assert "_get_backend" in used["model_aware/collectives/ddp.py"]
    assert "_send_idx" in used["model_aware/loaders/map_style.py"]
    unlisted = {name: sorted(found - LISTED) for name, found in used.items() if found - LISTED}
    assert not unlisted, (
        f"add them to torch_internals.INTERNALS, or to INSTANCE_ATTRIBUTES with a smoke test: {unlisted}"
    )


def is_in_torch(name: str) -> bool:
    """Return whether a dotted name leads to a module whose source has the remaining parts, or to a native object.

    The source also shows the attributes of instances, and the stubs show the functions of CUDA builds.
    """
    path = TORCH
    parts = name.split(".")[1:]
    while parts and (path / parts[0]).is_dir():
        path /= parts.pop(0)
    if files := parts and list(path.glob(f"{parts[0]}.py*")):
        del parts[0]
    text = "".join(file.read_text() for file in files or path.glob("__init__.py*"))
    return set(parts) <= set(re.findall(r"\w+", text)) or not torch_internals._why_lookup_fails(name)


@pytest.mark.slow
def test_pytorch_has_the_names_that_no_job_looks_up() -> None:
    assert not is_in_torch("torch.distributed.utils._sync_params_and")
    assert [name for name in CHECKED_BY_TESTS if not is_in_torch(name)] == []


@pytest.mark.slow
@pytest.mark.skipif(torch_internals.release() != torch_internals.SUPPORTED, reason="has other homonyms")
def test_private_torch_names_in_strings_and_in_transparent_mode_are_listed() -> None:
    """This code uses hundreds of other private names, so only those count that PyTorch has."""
    in_torch = set(dir(torch._C))
    for path in (*TORCH.rglob("*.py"), *TORCH.rglob("*.pyi")):
        if not path.is_relative_to(TORCH / "testing"):
            in_torch.update(re.findall(r"_(?<!\w_)[a-zA-Z]\w*", path.read_text()))
    used = {}
    for path in (*SOURCES, *PACKAGE.glob("transparent/**/*.py"), *PACKAGE.glob("checkpoint/**/*.py")):
        # An integration declares its own targets.
        if "integrations" in path.parts or path.stem in ("torch_compat", "torch_internals", "legacy_fsdp"):
            continue
        source = path.read_text()
        # A dotted name says where it is, so it needs no entry.
        for name in re.findall(r'"(torch[\w.]*\._[\w.]*\w)\.?"', source):
            assert is_in_torch(name), f"{path.name} names {name}, which PyTorch lacks"
        module = ast.parse(source)
        strings = set(re.findall(r'"(_[a-zA-Z]\w*)"', source)) - defined_in(module)
        attributes = foreign_private_names(module) - set(re.findall(r"self\.(_\w+)", source))
        used |= dict.fromkeys((strings | attributes) & in_torch, path.name)
    assert {"_init_optim_state", "_get_work_registry_size", "_storage_address"} <= used.keys()
    known = {*LISTED, *NOT_FROM_TORCH, *OPTIONAL_ATTRIBUTES, *HOMONYMS.split()}
    unlisted = {name: file for name, file in used.items() if name not in known}
    assert not unlisted, f"add them to torch_internals.NAMES_CHECKED_BY_TESTS, or to HOMONYMS: {unlisted}"


@pytest.mark.slow
@pytest.mark.skipif(torch_internals.RELEASE < (2, 11), reason="lacks the internals for hot spares")
def test_missing_internal_and_changed_signature_are_detected() -> None:
    code = """
import sys
import torch, torch.distributed.fsdp, torch.distributed.tensor
from keepstep.model_aware import torch_compat
from keepstep.worker.process import torch_internals
torch_internals.missing()

iterator = torch.utils.data.dataloader._MultiProcessingDataLoaderIter
begin = iterator.__init__
def with_another_name(self, loader):
    begin(self, loader)
    self._batches_ahead = self.__dict__.pop("_prefetch_factor")
iterator.__init__ = with_another_name
for piece in torch_compat.run_smoke_tests():
    print(piece.name, piece.detail, file=sys.stderr)
del torch.nn.parallel.DistributedDataParallel._update_process_group
torch.distributed.Backend.register_backend = classmethod(lambda cls, name, func: None)
found = torch_internals.missing()
for piece in found:
    print(piece.name, piece.detail)
print(torch_internals.explain(found))
"""
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True
    )
    [used] = [line for line in done.stderr.splitlines() if "does not work" in line]
    assert used.startswith("a DataLoader whose worker process dies does not work: AttributeError")
    assert "has no attribute '_prefetch_factor'" in used
    lines = done.stdout.splitlines()
    assert lines[0].endswith("DistributedDataParallel._update_process_group is missing")
    assert lines[1].endswith("Backend.register_backend takes no extended_api, devices")
    assert "and 1 more; this PyTorch installation appears to be modified" in lines[2]
