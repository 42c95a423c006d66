"""Rewrites the code in a snapshot to that of the edited modules, and the line numbers and offsets that refer to it."""

from __future__ import annotations

import dataclasses
import re
import zlib
from collections.abc import Mapping
from types import CodeType
from typing import Any

from keepstep.transparent.changes.sources import SourceEdit, instruction_at, interface_of
from keepstep.transparent.snapshot.images.fields import (
    CodeSource,
    GeneratorMeta,
    variable_names,
    variables_of,
)
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.nodes import HeapNode, Table, is_inline
from keepstep.transparent.snapshot.images.pages import pack_code, unpack
from keepstep.transparent.snapshot.interpreter.compiler import rename_functions
from keepstep.transparent.snapshot.interpreter.process import BOOKKEEPING

#: Ends the name of a function or generator that the new code does not fit. No such node may be restored.
OUTDATED = " (outdated)"
_THREAD_SITE = re.compile(r"@\w+#\d+$")


def relocate(image: Image, edits: Mapping[str, SourceEdit], own: Image) -> Image:
    """Return `image` as the new code would have captured it.

    Args:
        edits: By the module's name.
        own: This process's capture at the same call of `optimizer.step()`.
    """
    table, omissions = dict(image.table), list(image.header.omissions)
    for key, node in image.table.items():
        if (source := CodeSource.of(node)) and (edit := edits.get(source.module)):
            table |= _with_new_code(key, source, image.table, edit)
        elif (
            node.kind == "scope" and node.name == BOOKKEEPING and "compiler" in variable_names(node) and edits
        ):
            variables = variables_of(node)
            variables["compiler"], is_complete = _compiler_state(variables["compiler"], edits)
            table[key] = node._replace(children=list(variables.values()), identities=None)
            if not is_complete:
                omissions.append(
                    "torch.compile may compile the edited files for other input sizes than before"
                )
    root = table[image.header.root]
    table[image.header.root] = root._replace(meta=_thread_labels(root, own.table[own.header.root]))
    header = image.header._replace(site=own.site, omissions=tuple(omissions))
    return dataclasses.replace(image, header=header, table=table)


def _with_new_code(key: int, source: CodeSource, table: Table, edit: SourceEdit) -> Table:
    """Return the new nodes of a function or generator and of its code."""
    node = table[key]

    def name_of(code: CodeType) -> str:
        return f"{source.module}.{code.co_qualname}:{code.co_firstlineno}"

    if (link := source.code) is None:  # a restore imports it
        old = next((code for code in edit.old.codes if name_of(code) == node.name), None)
    else:
        old = unpack(table[link[0]].meta)
    if old is None or old not in edit.new_codes:  # it was generated, as by a dataclass
        return {}
    new, outdated = edit.new_codes[old], {key: node._replace(name=node.name + OUTDATED)}
    if new is None or interface_of(old) != interface_of(new):
        return outdated
    if node.kind == "function":
        changed = {key: node._replace(name=name_of(new))}
    else:
        meta = GeneratorMeta.of(node)
        offset = meta.instruction - CodeType.__basicsize__
        if edit.is_edited(old) or (moved := edit.new_instruction(old, offset)) is None:
            return outdated
        instruction = meta.instruction + moved.offset - instruction_at(old, offset).offset
        changed = {key: node._replace(meta=meta._replace(instruction=instruction).stored())}
    if link is not None:
        name = f"{new.co_qualname}:{new.co_firstlineno}"
        changed[link[0]] = table[link[0]]._replace(name=name, meta=pack_code(new))
    return changed


def _thread_labels(root: HeapNode, own: HeapNode) -> tuple[str, ...]:
    """Return the labels of the roots. A thread's has a digest of its line numbers, so threads are matched in order."""
    saved_labels = variable_names(root)
    own_labels = variable_names(own)
    unused = [label for label in own_labels if label not in saved_labels]
    labels = []
    for label in saved_labels:
        others = () if label in own_labels else unused
        same = [other for other in others if _THREAD_SITE.sub("", other) == _THREAD_SITE.sub("", label)]
        labels.append(unused.pop(unused.index(same[0])) if same else label)
    return tuple(labels)


def _compiler_state(captured: Any, edits: Mapping[str, SourceEdit]) -> tuple[Any, bool]:
    """Return a `CompilerState` capture for the new code, and whether no dynamic size was lost."""
    if captured is None or not is_inline(captured):
        return captured, captured is None
    by_hash = {_file_hash(edit.old.text): edit for edit in edits.values()}

    def new_place(name: str, line: int, file_hash: str) -> tuple[str, int, str] | None:
        if (edit := by_hash.get(file_hash)) is None:
            return name, line, file_hash
        for old, new in edit.new_codes.items():
            if new is not None and (old.co_name, old.co_firstlineno) == (name, line):
                return name, new.co_firstlineno, _file_hash(edit.new.text)
        return None  # such as the code after a graph break

    return rename_functions(captured, new_place)


def _file_hash(text: bytes) -> str:
    """Return the hash by which torch.compile identifies a file."""
    return f"{zlib.crc32(text):08x}"
