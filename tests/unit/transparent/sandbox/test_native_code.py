"""Native code that nobody has declared, and programs, share the sandbox's view of the files."""

import subprocess
import textwrap
from pathlib import Path

import pytest

from keepstep.native.build import compile_library as compile_own_library
from keepstep.native.libraries import HOOKS
from tests.support.needs import needs
from tests.unit.transparent.sandbox.conftest import PRELUDE, ROOT
from tests.unit.transparent.sandbox.test_containment import FILES, OPERATIONS

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("site", ["auto-user"], indirect=True)]

C = """
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>
static void *work(void *unused) {
    char name[] = "new/XXXXXX";
    FILE *log = fopen("log.txt", "a");
    fputs("native", log);
    fclose(log);
    close(mkstemp(name));
    rename(name, "new/file");
    rename("out/checkpoint-1", "new/moved");
    system("rm -r 'out'");
    return NULL;
}
void run(void) {
    pthread_t thread;
    pthread_create(&thread, NULL, work, NULL);
    pthread_join(thread, NULL);
}
"""
CPP = """
#include <filesystem>
#include <fstream>
extern "C" void run() {
    std::ofstream("log.txt", std::ios::app) << "native";
    std::filesystem::copy("log.txt", "new/file");
    std::filesystem::rename("out/checkpoint-1", "new/moved");
    std::filesystem::remove_all("out");
}
"""
DRIVER = """
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>
int with_fopen(const char *path) { FILE *file = fopen(path, "rb"); return file ? fgetc(file) : -1; }
int with_open(const char *path) {
    struct stat status;
    char first;
    if (access(path, R_OK) || stat(path, &status) || !(path = realpath(path, NULL))) return -1;
    return read(open(path, O_RDONLY), &first, 1) == 1 ? first : -1;
}
void write_logs(void) {
    fclose(fopen("first.log", "w"));
    close(open("second.log", O_WRONLY | O_CREAT, 0666));
}
"""
# As on a kernel before 5.9. A Python child's operations then test the C library's hooks alone.
WITHOUT_FILTER = "from keepstep.transparent.sandbox import children\nchildren._MIN_KERNEL = (999, 0)\n"
OLD_COMPILER = ROOT / "build/old-compiler/bin"


def compile_library(target: Path, source: str, *options: str, language: str = "c") -> None:
    compiler = "gcc" if language == "c" else "g++"
    command = [compiler, "-shared", "-fPIC", "-w", *options, "-o", target, "-x", language, "-"]
    subprocess.run(command, input=source, text=True, check=True, timeout=120)


def run_contained(site, code: str, **variables: str) -> str:
    site.write(FILES)
    before = site.files()
    output = site.run(code, **variables)
    assert site.files() == before
    return output


@pytest.mark.parametrize(
    ("language", "source", "options"),
    [
        pytest.param("c", C, [], id="c"),
        pytest.param("c", C, ["-fno-plt", "-Wl,-z,now,-z,relro"], id="hardened"),
        pytest.param("c++", CPP, ["-std=c++17"], id="c++", marks=pytest.mark.extended),
    ],
)
def test_library_is_contained_while_its_caller_holds_the_gil(site, language, source, options):
    compile_library(site.base / "library.so", source, *options, language=language)
    code = """
        import ctypes
        sandbox.enter()
        os.mkdir("new")
        ctypes.PyDLL(shutil.copy(BASE / "library.so", "./copy.so")).run()
        assert Path("log.txt").read_text() == "old\\nnative" and not os.path.exists("out")
        assert sorted(os.listdir("new")) == ["file", "moved"] and Path("new/moved/model").read_text() == "1"
    """
    run_contained(site, code)


@pytest.mark.parametrize("name", ["libcuda.so.1", "libnvidia-ptxjitcompiler.so.1"])
@pytest.mark.parametrize("options", [[], ["-O2", "-D_FORTIFY_SOURCE=2", "-D_FILE_OFFSET_BITS=64"]])
def test_driver_reads_the_warm_ups_files_but_writes_real_ones(site, name, options):
    compile_library(site.base / name, DRIVER, *options)
    site.write({"replaced.cubin": "old", "kept.cubin": "kept"})
    site.run(f"""
        import ctypes
        sandbox.enter()
        driver = ctypes.CDLL(BASE / "{name}")
        os.mkdir("cache")
        Path("cache/kernel.cubin").write_text("compiled")
        Path("replaced.cubin").write_text("new")
        for load in (driver.with_fopen, driver.with_open):
            assert bytes(map(load, (b"cache/kernel.cubin", b"replaced.cubin", b"kept.cubin"))) == b"cnk"
            assert load(b"missing.cubin") == -1
        driver.write_logs()
    """)
    names = sorted(path.name for path in site.cwd.iterdir())
    assert names == ["first.log", "kept.cubin", "replaced.cubin", "second.log"]


@pytest.mark.parametrize(
    ("folder", "variable"), [("home/.deep_gemm", "UNUSED"), ("other", "DG_JIT_CACHE_DIR")]
)
def test_kernels_that_deep_gemm_compiles_are_kept_for_later_workers(site, folder, variable):
    cache = site.base / folder
    code = f"sandbox.enter()\nsubprocess.run('mkdir -p {cache}/cache/kernel', shell=True, check=True)"
    site.run(code, **{variable: str(cache)})
    assert (cache / "cache/kernel").is_dir()


@pytest.mark.parametrize("setup", ["", WITHOUT_FILTER], ids=["filter", "no-filter"])
def test_python_child_sees_its_own_changes(site, setup):
    child = PRELUDE.replace("from keepstep.transparent import sandbox", "") + OPERATIONS
    code = f"{setup}sandbox.enter()\nsubprocess.run([sys.executable, '-c', {child!r}], check=True)\n"
    run_contained(site, code + "assert sorted(os.listdir()) == ['copy', 'hard', 'link', 'out']")


@pytest.mark.parametrize("setup", ["", WITHOUT_FILTER], ids=["filter", "no-filter"])
def test_programs_enter_and_execute_what_the_warm_up_has_made(site, setup):
    commands = """
        mkdir -p build/deep; cd build/deep; test "$(/bin/pwd)" = "$BASE/cwd/build/deep"
        cp /bin/cat .; printf '#!/bin/sh\\n./cat ../../log.txt\\n' > show; chmod +x show; ./show
        cp -a ../../out .; tar cf all.tar out; rm -r out; tar xf all.tar; sed -i s/1/one/ out/*1/model
        cd ../..; mv out/checkpoint-2 build; ls -l build/* > /dev/null; find . -name model | sort | xargs cat
    """
    code = f"{setup}sandbox.enter()\nshown = subprocess.check_output(['bash', '-ec', {commands!r}])\n"
    output = run_contained(site, code + "assert shown == b'old\\n2one21', shown")
    assert all(line.startswith("keepstep:") for line in output.splitlines()), output


@pytest.mark.extended
@needs("old-compiler", OLD_COMPILER.exists(), "needs conda's compiler, which .ci/extended installs")
def test_hooks_from_the_headers_of_glibc_2_17_contain_the_newer_calls(site, monkeypatch):
    with monkeypatch.context() as patches:
        patches.setenv("PATH", str(OLD_COMPILER))
        patches.setenv("CC", "x86_64-conda-linux-gnu-cc")
        compile_own_library(HOOKS, site.base / "hooks.so")
    # coreutils calls renameat2 and statx.
    commands = "mv -n log.txt moved; mv -n moved out/checkpoint-1/model; stat -c %s moved"
    code = f"""
        from keepstep.native.libraries import NativeLibrary
        NativeLibrary.path = BASE / "hooks.so"
        sandbox.enter()
        assert subprocess.check_output(["sh", "-c", {commands!r}]) == b"4\\n"
    """
    assert "also in the C library" in run_contained(site, WITHOUT_FILTER + textwrap.dedent(code))


def test_fork_server_is_contained_without_a_lasting_filter(site):
    code = """
        import multiprocessing
        sandbox.enter()
        def filters(status):
            return [line for line in status.splitlines() if line.startswith("Seccomp")]
        status = Path("/proc/self/status")
        with multiprocessing.get_context("forkserver").Pool(1) as pool:
            pool.apply(os.remove, ["log.txt"])
            assert filters(pool.apply(status.read_text)) == filters(status.read_text())
        assert not os.path.exists("log.txt")
    """
    run_contained(site, code)


def test_programs_keep_their_environment(site):
    site.run("""
        sandbox.enter()
        assert subprocess.check_output(["env", "env"], env={"A": "1"}) == b"A=1\\n"
        assert subprocess.check_output("env", env={"LD_PRELOAD": "libm.so.6"}) == b"LD_PRELOAD=libm.so.6\\n"
    """)


def test_libraries_are_still_found_relative_to_their_caller(site):
    loader = """
        #include <dlfcn.h>
        int answer(void) { return 1; }
        int finds(void) { return dlopen("libplugin.so", RTLD_NOW) && dlsym(RTLD_DEFAULT, "answer"); }
    """
    compile_library(site.base / "libplugin.so", "")
    compile_library(site.base / "loader.so", loader, "-D_GNU_SOURCE", "-Wl,-rpath,$ORIGIN")
    site.run("import ctypes; sandbox.enter(); assert ctypes.CDLL(f'{BASE}/loader.so').finds()")


def test_dependency_of_a_standard_module_is_contained(site):
    (site.base / "lib-dynload").mkdir()
    compile_library(site.base / "library.so", '#include <stdio.h>\nvoid run(void) { remove("log.txt"); }')
    run_contained(
        site, "import ctypes; sandbox.enter(); ctypes.CDLL(f'{BASE}/lib-dynload/../library.so').run()"
    )


def test_native_code_reaches_the_real_files_after_leaving(site):
    site.write(FILES)
    site.run("""
        import ctypes
        sandbox.enter()
        libc = ctypes.CDLL(None)
        log = libc.creat(b"log.txt", 0o644)
        os.write(log, b"warm-up")
        sandbox.leave()
        os.write(log, b"rank")
        libc.creat(b"later", 0o644)
    """)
    assert (site.cwd / "log.txt").read_text() == "old\nrank" and (site.cwd / "later").exists()


def test_copy_of_a_sparse_file_keeps_its_holes(site):
    site.run("""
        import ctypes
        os.pwrite(os.open("sparse", os.O_WRONLY | os.O_CREAT), b"data", 1 << 40)
        sandbox.enter()
        copy = ctypes.CDLL(None).open(b"sparse", os.O_RDWR)
        assert "keepstep-sandbox" in os.readlink(f"/proc/self/fd/{copy}") and os.pread(copy, 9, 1 << 40) == b"data"
    """)


def test_warm_up_replaces_a_unix_socket_only_for_itself(site):
    site.run("""
        import socket
        of_rank = socket.create_server("service", family=socket.AF_UNIX)
        sandbox.enter()
        os.remove("service")
        own = socket.create_server("service", family=socket.AF_UNIX)
        for server in (own, of_rank):
            socket.socket(socket.AF_UNIX).connect("service")
            server.setblocking(False)
            server.accept()
            sandbox.leave()
    """)


@pytest.mark.extended
def test_real_libraries_need_no_declaration(site):
    code = """
        sandbox.enter()
        import h5py, lmdb, pyarrow.fs, pyarrow.dataset, sentencepiece, tokenizers
        os.mkdir("new")
        with lmdb.open("new/lmdb") as database, database.begin(write=True) as transaction:
            transaction.put(b"key", b"value")
        assert lmdb.open("new/lmdb", readonly=True).begin().get(b"key") == b"value"
        with h5py.File("log.txt", "w") as file:
            file["a"] = [1]
        assert h5py.File("log.txt")["a"][0] == 1
        tokenizers.Tokenizer(tokenizers.models.BPE()).save("new/tokenizer.json")
        tokenizers.Tokenizer.from_file("new/tokenizer.json")
        table = pyarrow.table({"a": [1, 2]})
        pyarrow.fs.LocalFileSystem().delete_dir("out")
        pyarrow.dataset.write_dataset(table, "out/table", format="parquet")
        assert pyarrow.dataset.dataset("out").to_table() == table
        Path("new/text").write_text("a b c")
        sentencepiece.SentencePieceTrainer.train(input="new/text", model_prefix="pieces", vocab_size=7)
        assert os.path.exists("pieces.model")
    """
    run_contained(site, code)


def test_own_socket_in_a_new_directory_is_no_service(site):
    code = """
        import socket
        from keepstep.transparent.sandbox.network import guard
        sandbox.enter()
        guard.install(sys.exit, sandbox.scratch_directory(), is_drill=True)
        os.mkdir("new")
        server = socket.create_server("new/own", family=socket.AF_UNIX)
        socket.socket(socket.AF_UNIX).connect("new/own")
    """
    run_contained(site, code)


def test_open_file_that_has_escaped_is_reported(site):
    site.run("""
        import ctypes
        from keepstep.transparent import notices
        unhooked = ctypes.CDLL(None).creat
        earlier = open("earlier", "w")
        sandbox.enter()
        contained = open("contained", "w")
        unhooked(b"escaped", 0o644)
        sandbox.leave()
        (notice,) = notices.take_unsent()
        assert f"{BASE}/cwd/escaped" in notice
    """)


# As on a node whose C library is older than that of the machine that has built the hooks.
UNLOADABLE = """
from keepstep.native.libraries import NativeLibrary
from keepstep.transparent import notices
read = NativeLibrary.read
NativeLibrary.read = lambda library: read(library).replace(b"GLIBC_2", b"GLIBC_9")
"""


def test_rank_and_spare_report_unloadable_hooks_in_the_same_words(site):
    report = "(notice,) = notices.take_unsent()\nprint('NOTICE', notice, file=sys.stderr)"
    rank, spare = (
        site.run(f"{UNLOADABLE}{start}\n{report}").partition("NOTICE")[2]
        for start in ("sandbox.record_start()", "sandbox.enter()")
    )
    assert rank == spare
    assert "a replacement can change the job's files" in rank and "GLIBC_9" in rank


def test_rank_does_not_report_hooks_that_are_turned_off(site):
    code = f"{UNLOADABLE}sandbox.record_start()\nassert not notices.take_unsent()"
    site.run(code, KEEPSTEP_SANDBOX="redirect")


def test_unloadable_hooks_leave_python_contained(site):
    output = run_contained(site, f"{UNLOADABLE}sandbox.enter()\nos.remove('log.txt')")
    assert "but not in the C library" in output


def test_trying_the_hooks_neither_starts_them_nor_keeps_them_from_starting(site):
    code = """
        import ctypes
        from keepstep.native import libraries
        descriptors = os.listdir("/proc/self/fd")
        assert libraries.why_unusable(libraries.HOOKS) is None
        assert os.listdir("/proc/self/fd") == descriptors
        assert "keepstep-sandbox" not in Path("/proc/self/maps").read_text()
        sandbox.enter()
        assert ctypes.CDLL(None).unlink(b"log.txt") == 0
    """
    run_contained(site, code)
