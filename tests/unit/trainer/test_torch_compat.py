"""The list of PyTorch's private pieces: all there, complete, and cheap to look at."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import time
from pathlib import Path

from keepstep.trainer import torch_internals

TRAINER = Path(torch_internals.__file__).parent

# Private names of others that the trainer uses: Python's, numpy's, and those of Keepstep's own modules.
NOT_TORCHS = {
    *("_DummyThread", "_config", "_exit", "_fields", "_reader", "_registry", "_run_exitfuncs"),
    *("_run_module_as_main", "_rand", "_getframe", "_Environ"),
    *("_inheriting", "_keepstep", "_reduce"),
    # Accelerate and torchdata
    *("_drop_last", "_non_blocking", "_update_state_dict", "_models", "_optimizers", "_shared_state"),
    "_initial_iter_for_state_dict",
}
# Marks that PyTorch leaves on some objects only: where they are not, there is nothing to look at.
SELDOM = {"_in_backward_optimizers", "_pin_memory_thread", "_pin_memory_thread_done_event", "_st_info"}


def test_nothing_is_missing_in_the_supported_pytorch_and_looking_costs_little() -> None:
    torch_internals.missing()
    started_s = time.process_time()
    assert torch_internals.missing() == []
    assert time.process_time() - started_s < 0.05


def test_every_private_module_that_the_trainer_imports_stands_in_the_list() -> None:
    listed = " ".join(torch_internals.PIECES)
    for path in TRAINER.rglob("*.py"):
        for module in re.findall(
            r"^\s*from (torch[\w.]*\._\w+[\w.]*) import", path.read_text(), re.MULTILINE
        ):
            assert module in listed, f"{path.name} imports {module}: name it in torch_internals.PIECES"


def is_private(name: object) -> bool:
    return isinstance(name, str) and name.startswith("_") and not name.startswith("__")


def made_in(module: ast.Module) -> set[str]:
    """Names of its functions and classes, and of what their `__init__` and class bodies give to objects."""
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


def private_names_of_others(module: ast.Module) -> set[str]:
    """What it reads or sets on objects that it has not made: `x._name`, `getattr(x, "_name")`, `x.__dict__["_name"]`."""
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
    return {str(name) for name in names if is_private(name)} - made_in(module)


def test_every_private_name_of_torch_that_the_trainer_uses_stands_in_a_list() -> None:
    known = {
        part for name in (torch_internals.PIECES | torch_internals.OF_OBJECTS) for part in name.split(".")
    }
    used = {
        str(path.relative_to(TRAINER)): private_names_of_others(ast.parse(path.read_text()))
        - NOT_TORCHS
        - SELDOM
        for path in TRAINER.rglob("*.py")
        # The first tries them out; the second is tied to past releases, which no longer change.
        if path.name not in ("torch_compat.py", "legacy_fsdp.py")
    }
    assert "_get_backend" in used["distributed/ddp.py"] and "_send_idx" in used["data/map_style.py"]
    unlisted = {name: sorted(found - known) for name, found in used.items() if found - known}
    assert not unlisted, f"name them in torch_internals.PIECES, or in OF_OBJECTS and try them out: {unlisted}"


def test_a_missing_piece_and_a_changed_signature_are_both_found() -> None:
    code = """
import sys
import torch, torch.distributed.fsdp, torch.distributed.tensor
from keepstep.trainer import torch_compat, torch_internals
torch_internals.missing()

iterator = torch.utils.data.dataloader._MultiProcessingDataLoaderIter
begin = iterator.__init__
def with_another_name(self, loader):
    begin(self, loader)
    self._batches_ahead = self.__dict__.pop("_prefetch_factor")
iterator.__init__ = with_another_name
for piece in torch_compat.try_out():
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
    assert "and 1 more; something changed this PyTorch" in lines[2]
