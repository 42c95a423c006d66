"""The build finds a compiler that works, says why it has failed, and keeps what it can."""

import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile

import pytest

from keepstep.native import build
from keepstep.native.libraries import EXTENSION, HOOKS, LIBRARIES, PACKAGE
from tests.support.native_code import NEED

CONDA_NAME = "x86_64-conda-linux-gnu-cc"
REAL_COMPILER = f"PATH='{os.environ['PATH']}' exec cc \"$@\""


def write_programs(folder, **scripts):
    """Return a value for PATH that has only these shell scripts."""
    (folder / "bin").mkdir()
    for name, script in scripts.items():
        (folder / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / "bin" / name).chmod(0o755)
    return str(folder / "bin")


def built_files(copy):
    return {path.name for path in copy.root.rglob("*.so")}


@pytest.mark.slow
def test_compiler_is_found_by_the_bare_name_that_conda_exports(unbuilt, tmp_path):
    programs = write_programs(tmp_path, **{CONDA_NAME: REAL_COMPILER})
    done = unbuilt.build(PATH=programs, CC=f"{CONDA_NAME} -pthread")
    assert done.returncode == 0, done.stderr
    assert [unbuilt.why_unusable(library) for library in LIBRARIES] == [None, None]


@pytest.mark.slow
@pytest.mark.parametrize("compiler", ["false", "missing-cc", "'unclosed"])
def test_next_compiler_is_tried(built, compiler):
    built.path(EXTENSION.path).unlink()
    assert built.build(CC=compiler).returncode == 0
    assert built.why_unusable(EXTENSION) is None


def test_lack_of_a_compiler_is_named(unbuilt):
    done = unbuilt.build(PATH="/nonexistent")
    assert done.returncode == 1 and done.stderr.count("there is no C compiler") == 2


def test_failure_of_each_compiler_is_named_and_leaves_no_file(unbuilt, tmp_path):
    writes_and_fails = 'while [ "$1" != -o ]; do shift; done; echo > "$2"; exit 3'
    programs = write_programs(tmp_path, old="echo 'x.c: error: no statx' >&2; exit 1", gcc=writes_and_fails)
    done = unbuilt.build(PATH=programs, CC="old")
    assert "old failed: x.c: error: no statx; gcc failed: exit code 3" in done.stderr
    assert done.returncode == 1 and not built_files(unbuilt)


def test_compiler_that_hangs_is_given_up(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", write_programs(tmp_path, gcc=f"exec {shutil.which('sleep')} 60"))
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setattr(build, "_TIMEOUT_S", 0.05)
    with pytest.raises(OSError, match="gcc failed: it did not finish"):
        build.compile_library(HOOKS, tmp_path / "hooks.so")


@pytest.mark.slow
def test_missing_python_headers_lose_only_the_extension(unbuilt, tmp_path, monkeypatch):
    monkeypatch.setattr(sysconfig, "get_path", lambda name: str(tmp_path))
    with pytest.raises(OSError, match=r"Python\.h is missing"):
        build.compile_library(EXTENSION, unbuilt.path(EXTENSION.path))
    build.compile_library(HOOKS, unbuilt.path(HOOKS.path))
    assert unbuilt.why_unusable(HOOKS) is None


def test_current_build_needs_no_compiler(built):
    done = built.build(PATH="/nonexistent")
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


@pytest.mark.slow
def test_changed_source_is_built_again_without_writing_to_the_mapped_file(built):
    with built.path(EXTENSION.source_files()[0]).open("a") as source:
        source.write("// edited\n")
    with built.path(EXTENSION.path).open("rb") as earlier:
        assert built.build().stdout == f"built {built.path(EXTENSION.path)}\n"
        assert earlier.read() == EXTENSION.path.read_bytes()
    assert built.why_unusable(EXTENSION) is None


def test_failed_build_keeps_the_library_that_other_nodes_may_load(built, tmp_path):
    for_newer_nodes = HOOKS.path.read_bytes().replace(b"GLIBC_2", b"GLIBC_9")
    built.path(HOOKS.path).write_bytes(for_newer_nodes)
    assert built.build(PATH=write_programs(tmp_path, gcc="exit 1")).returncode == 1
    assert built.path(HOOKS.path).read_bytes() == for_newer_nodes


@pytest.mark.slow
def test_new_build_that_cannot_be_loaded_fails_the_command(built):
    with built.path(EXTENSION.source_files()[0]).open("a") as source:
        source.write("extern int absent; __attribute__((used)) static int *reference = &absent;\n")
    done = built.build()
    assert done.returncode == 1 and "undefined symbol: absent" in done.stderr


def run_backend(copy, hook):
    """Call a hook of the build backend as pip does, and return the names in the wheel."""
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(PACKAGE.parent / name, copy.root)
    code = f"from setuptools import build_meta; build_meta.{hook}('dist')"
    subprocess.run([sys.executable, "-I", "-c", code], cwd=copy.root, check=True, timeout=110)
    [wheel] = copy.root.glob("dist/*.whl")
    assert not wheel.name.endswith("-any.whl")
    with zipfile.ZipFile(wheel) as archive:
        return {name.rpartition("/")[2] for name in archive.namelist()}


@pytest.mark.slow
def test_wheel_has_the_one_library_that_can_be_built(built):
    built.path(EXTENSION.source_files()[0]).write_text("#error broken\n")
    names = run_backend(built, "build_wheel")
    assert {name for name in names if name.endswith(".so")} == {HOOKS.file_name}
    assert {source.name for library in LIBRARIES for source in library.source_files()} < names


@pytest.mark.slow
def test_editable_installation_builds_in_place(unbuilt):
    run_backend(unbuilt, "build_editable")
    assert [unbuilt.why_unusable(library) for library in LIBRARIES] == [None, None]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("needs", "exit_code"), [(NEED, pytest.ExitCode.USAGE_ERROR), ("", pytest.ExitCode.OK)]
)
def test_failed_build_stops_pytest_only_in_ci(unbuilt, needs, exit_code):
    for name in ("lanes", "native_code", "needs"):
        helper = PACKAGE.parent / f"tests/support/{name}.py"
        unbuilt.path(helper).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(helper, unbuilt.path(helper))
    (unbuilt.root / "test_any.py").write_text("def test_any(): pass")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.support.native_code"],
        cwd=unbuilt.root,
        env={"PATH": "/nonexistent", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "KEEPSTEP_TEST_NEEDS": needs},
        capture_output=True,
        text=True,
        timeout=110,
    )
    assert done.returncode == exit_code and "there is no C compiler" in done.stdout + done.stderr
