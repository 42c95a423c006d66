"""A library that is missing, damaged, stale or made for another machine is named, and never used."""

import re
import subprocess
import sys

import pytest

from keepstep.checkpoint import undo_log
from keepstep.native.libraries import BUILD_COMMAND, EXTENSION, HOOKS
from keepstep.system.mounts import MAX_LINKS
from keepstep.transparent.sandbox import kernel, paths, shadow
from keepstep.transparent.sandbox.libc.hooks import STATE_OFFSET
from keepstep.transparent.undo import programs, spool
from tests.support.needs import skip_or_fail

SHOW_EXTENSION = """
from keepstep.worker.process import native
print(native.fast_checks is not None, native.notice)
"""
ELF_MACHINE = slice(18, 20)
RISC_V = (243).to_bytes(2, sys.byteorder)


def test_build_can_be_used_in_another_directory(built, library):
    assert built.why_unusable(library) is None


def test_stripped_build_can_be_used(built, library):
    subprocess.run(["strip", built.path(library.path)], check=True, timeout=60)
    assert built.why_unusable(library) is None


def test_missing_library_is_named(unbuilt, library):
    assert unbuilt.why_unusable(library) == f"{library.file_name} was not built when Keepstep was installed"


@pytest.mark.parametrize("kept_bytes", [0, 63, 5000, -1])
def test_truncated_library_is_not_loaded(built, library, kept_bytes):
    built.path(library.path).write_bytes(library.path.read_bytes()[:kept_bytes])
    assert built.why_unusable(library) == f"{library.file_name} is incomplete"


@pytest.mark.parametrize(
    ("library", "source"),
    [(library, source) for library in (EXTENSION, HOOKS) for source in library.source_files()],
    ids=lambda value: value.name,
)
def test_change_of_any_source_makes_the_build_stale(built, library, source):
    built.path(source).write_bytes(source.read_bytes() + b"\n")
    assert "built from other sources" in built.why_unusable(library)


def test_library_for_a_newer_glibc_gives_a_reason_without_paths_of_the_process(built, library):
    built.path(library.path).write_bytes(library.path.read_bytes().replace(b"GLIBC_2", b"GLIBC_9"))
    reason = built.why_unusable(library)
    assert reason.startswith(f"{library.file_name} cannot be loaded") and "GLIBC_9" in reason
    assert "/proc/" not in reason and str(built.root) not in reason


def test_library_for_another_processor_is_named(built, library):
    code = bytearray(library.path.read_bytes())
    code[ELF_MACHINE] = RISC_V
    built.path(library.path).write_bytes(code)
    assert built.why_unusable(library).startswith(f"{library.file_name} cannot be loaded")


def test_noexec_mount_loses_only_the_extension(built):
    mount = 'mount --bind "$0" "$0"; mount -o remount,bind,noexec "$0"; cd "$0"; exec "$@"'
    on_noexec = ["unshare", "--mount", "sh", "-ec", mount, built.root]
    if subprocess.run([*on_noexec, "true"], capture_output=True, timeout=60).returncode:
        skip_or_fail("mount", "needs root, with mount namespaces")
    code = "from keepstep.native.libraries import *; print(why_unusable(EXTENSION), why_unusable(HOOKS))"
    output = subprocess.check_output([*on_noexec, sys.executable, "-S", "-c", code], text=True, timeout=60)
    assert output.startswith(f"{EXTENSION.file_name} cannot be loaded") and output.endswith(" None\n")


def test_worker_gets_the_extension_without_a_notice(built):
    assert built.python("-c", SHOW_EXTENSION).stdout == "True None\n"


def test_worker_gets_a_notice_in_place_of_a_stale_extension(built):
    built.path(EXTENSION.source_files()[0]).write_text("// another version")
    output = built.python("-c", SHOW_EXTENSION).stdout
    assert output.startswith("False every step takes longer") and BUILD_COMMAND in output


@pytest.mark.parametrize("copy", ["built", "unbuilt"])
def test_extension_that_is_turned_off_needs_no_notice(request, copy):
    done = request.getfixturevalue(copy).python("-c", SHOW_EXTENSION, KEEPSTEP_EXTENSION="off")
    assert done.stdout == "False None\n"


def test_hooks_have_the_constants_of_the_python_modules():
    definitions = re.findall(r"(?m)^#define (\w+) (.+)$", (HOOKS.folder / "sandbox.h").read_text())
    assert {name: eval(value) for name, value in definitions if name != "PRELOAD"} == {
        "MARKERS": shadow.MARKERS,
        "ALIAS": shadow.ALIAS,
        "MAX_LINKS": MAX_LINKS,
        "RESERVED_BYTES": paths.RESERVED_BYTES,
        "UNFILTERED": kernel.UNFILTERED,
        "FILTER_PROBE": kernel.FILTER_PROBE,
        "STATE_OFFSET": STATE_OFFSET,
        "HEAD_BYTES": undo_log.HEAD_BYTES,
        "MAX_COPY_BYTES": spool.MAX_COPY_BYTES,
        "MAX_STEP_COPY_BYTES": spool.MAX_STEP_COPY_BYTES,
        "HIDDEN_VERSIONS": spool.HIDDEN_VERSIONS,
        "STEP_VARIABLE": programs.STEP_VARIABLE,
    }
