"""After `leave`, what the warm-up still holds works on the real files."""

import pytest

pytestmark = pytest.mark.slow


def test_open_files_and_maps_continue_on_the_real_files(site):
    site.write({"log.txt": "job\n", "append.txt": "job\n", "map": "job-", "data": "data"})
    site.run("""
        import mmap
        sandbox.enter()
        files = [open("log.txt", "w"), open("append.txt", "a"), open("unique.txt", "w")]
        for file in files:
            file.write("warm-up, still in the buffer\\n")
        reader, folder = open("data", "rb", buffering=0), os.open(".", os.O_RDONLY)
        assert reader.read(2) == b"da"
        with open("map", "r+b") as file:
            shared = mmap.mmap(file.fileno(), 0)
        shared[:1] = b"w"
        with open("own-map", "w+b") as file:
            file.truncate(4)
            own = mmap.mmap(file.fileno(), 0)
        own[:] = b"kept"
        assert sandbox.leave() == []
        for file in files:
            file.write("after\\n")
            file.close()
        shared[3:] = b"!"
        assert own[:] == b"kept" and reader.read() == b"ta"
        os.mkdir("made", dir_fd=folder)
    """)
    assert (site.cwd / "log.txt").read_text() == (site.cwd / "append.txt").read_text() == "job\nafter\n"
    assert (site.cwd / "map").read_text() == "job!"
    assert sorted(site.files()) == ["append.txt", "data", "log.txt", "made", "map"]


def test_temporary_directories_and_sockets_stay_usable(site):
    site.run("""
        from multiprocessing.connection import Client, Listener
        sandbox.enter()
        folders = [tempfile.TemporaryDirectory(), tempfile.TemporaryDirectory(dir=BASE / "other")]
        for folder in folders:
            Path(folder.name, "file").write_text("kept")
        listener = Listener(family="AF_UNIX")
        sandbox.leave()
        for folder in folders:
            assert subprocess.check_output(["cat", f"{folder.name}/file"]) == b"kept"
        Client(listener.address).close()
    """)
    assert site.files() == {}


def test_threads_and_new_children_see_the_real_files_with_the_usual_rights(site):
    site.run("""
        import builtins, io
        def status():
            names = ("CapEff", "Seccomp", "NoNewPrivs")
            return [line for line in open("/proc/thread-self/status") if line.startswith(names)]
        originals, before, finders = (open, io.open, os.stat, os.system), status(), list(sys.meta_path)
        sandbox.enter()
        from os import mkdir
        early = subprocess.Popen(["sh", "-c", "read line; echo $line > /dev/null"], stdin=subprocess.PIPE)
        left, seen = threading.Event(), []
        thread = threading.Thread(target=lambda: (left.wait(), Path("thread").touch(), seen.append(status())))
        thread.start()
        sandbox.leave()
        left.set()
        thread.join()
        mkdir("folder")
        subprocess.run(["touch", "child"], check=True)
        early.communicate(b"line\\n")
        assert early.returncode == 0 and not sandbox.active()
        assert seen == [before] and status() == before and sys.meta_path == finders
        assert all(map(lambda a, b: a is b, originals, (builtins.open, io.open, os.stat, os.system)))
    """)
    assert sorted(site.files()) == ["child", "folder", "thread"]


def test_another_host_gets_the_directories_and_files_of_the_rank(site):
    site.run("""
        from keepstep.transparent.sandbox.history import History
        sandbox.enter()
        out = f"{BASE}/cwd/out"
        sandbox.load_history(History(1, 2, frozenset(), (out,), "elsewhere", (f"{out}/log",)).encode())
        os.mkdir("out")
        log = open("out/log", "w")
        sandbox.leave()
        print("after", file=log, flush=True)
    """)
    assert (site.cwd / "out/log").read_text() == "after\n"


SETUP = """
        from keepstep.transparent.sandbox.history import History, host_identity
        sandbox.enter(hides=False)
        names = ("out", "out/config", "out/log", "out/link", "kept")
        sandbox.load_history(History(1, host={host}, created=[f"{{BASE}}/cwd/{{name}}" for name in names]).encode())
        os.mkdir("out")
        for name in ("out/config", "out/unique", "kept"):
            Path(name).write_text("setup")
        os.symlink("config", "out/link")
        os.rename("old", "old.1")
        log = open("out/log", "w")
        print("header", file=log)
        sandbox.end_setup()
        print("warm-up", file=log)
        Path("out/best").write_text("untrained")
        assert sandbox.leave(keeps_own_names={keeps}) == []
        print("after", file=log, flush=True)
"""


@pytest.mark.parametrize(("keeps", "own"), [(False, []), (True, ["out/unique"])])
def test_another_host_gets_the_missing_files_of_the_setup_but_none_of_the_steps(site, keeps, own):
    site.write({"kept": "job", "old/file": "job"})
    site.run(SETUP.format(host="'elsewhere'", keeps=keeps))
    assert sorted(site.files()) == [
        "kept",
        "old",
        "old/file",
        "out",
        "out/config",
        "out/link",
        "out/log",
        *own,
    ]
    texts = [(site.cwd / name).read_text() for name in ("kept", "out/link", "out/log")]
    assert texts == ["job", "setup", "header\nafter\n"]


def test_files_that_the_job_has_removed_stay_removed(site):
    site.write({"old/file": "job"})
    site.run(SETUP.format(host="host_identity()", keeps=True))
    assert sorted(site.files()) == ["old", "old/file"]


def test_resuming_rank_creates_missing_files_at_once_and_changes_no_other(site):
    site.write({"kept": "job", "old/file": "job", "done": ""})
    site.run("""
        sandbox.enter(hides=False)
        os.mkdir("early")
        sandbox.share_new_files()
        Path("early/new").write_text("new")
        subprocess.run("echo program > made; echo program > kept", shell=True, check=True)
        Path("draft").write_text("setup")
        os.replace("draft", "kept")
        os.rename("old", "old.1")
        os.remove("done")
        job("test -s early/new && test -s made && grep -q job kept")
        sandbox.leave(keeps_own_names=True)
    """)
    assert sorted(site.files()) == ["done", "early", "early/new", "kept", "made", "old", "old/file"]
    assert (site.cwd / "kept").read_text() == "job"


@pytest.mark.parametrize("journal", ["wal", "delete"])
@pytest.mark.parametrize("exists", [True, False])
def test_sqlite_connection_continues_on_the_real_database(site, journal, exists):
    site.run(f"""
        import sqlite3
        def connect():
            connection = sqlite3.connect("rows.db", isolation_level=None)
            connection.executescript("PRAGMA journal_mode={journal}; CREATE TABLE IF NOT EXISTS rows (text)")
            return connection
        if {exists}:
            connect().close()
        sandbox.enter(hides=False)
        connection = connect()
        connection.row_factory = sqlite3.Row
        connection.create_function("word", 0, lambda: "after")
        cursor = connection.cursor()
        sandbox.end_setup()
        if {exists}:
            cursor.execute("INSERT INTO rows VALUES ('warm-up')")
        assert sandbox.leave(keeps_own_names=True) == []
        cursor.execute("INSERT INTO rows VALUES (word())")
        assert connection.execute("SELECT * FROM rows").fetchone()["text"] == "after"
        assert connect().execute("SELECT * FROM rows").fetchall() == [("after",)]
    """)


def test_large_array_is_mapped_without_a_copy(site):
    site.run("""
        import numpy
        with open("data", "wb") as file:
            file.truncate(100 << 20)
        sandbox.enter()
        array = numpy.memmap("data", offset=5000)
        array[0] = 1
        assert f"{BASE}/cwd/data" in Path("/proc/self/maps").read_text().split()
        assert os.stat("data").st_blocks == 0
        sandbox.leave()
        array[1] = 2
        assert list(numpy.fromfile("data", "uint8", count=2, offset=5000)) == [0, 2]
    """)


def test_children_of_the_warm_up_follow_to_the_real_files(site):
    site.run("""
        import multiprocessing
        sandbox.enter()
        pool = multiprocessing.get_context("fork").Pool(1)
        pool.apply(Path("early").touch)
        program = subprocess.Popen(["sh", "-c", "read line; touch $BASE/cwd/program"], stdin=subprocess.PIPE)
        sandbox.leave()
        pool.apply(Path("forked").touch)
        program.communicate(b"\\n")
    """)
    assert sorted(site.files()) == ["forked", "program"]


def test_children_of_the_warm_up_keep_their_files_when_the_next_spare_starts(site):
    site.run("""
        code = "from keepstep.transparent.sandbox.places import Places; input(); Places().release()"
        spare = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE)
        sandbox.enter()
        program = subprocess.Popen(["sh", "-c", "read line; touch $BASE/cwd/program"], stdin=subprocess.PIPE)
        sandbox.leave()
        spare.communicate(b"\\n")
        program.communicate(b"\\n")
        assert spare.returncode == program.returncode == 0
    """)
    assert sorted(site.files()) == ["program"]


@pytest.mark.parametrize("site", ["auto"], indirect=True)
def test_later_mounts_of_the_host_appear(site):
    site.run("""
        from keepstep.transparent.sandbox import kernel
        kernel.call("unshare", 0x20000)  # CLONE_NEWNS
        kernel.call("mount", "none", "/", None, 0x44000, None)  # all private: nothing reaches the machine
        (left, leaving), (mounted, mounting) = os.pipe(), os.pipe()
        if os.fork() == 0:
            sandbox.enter()
            sandbox.leave()
            os.write(leaving, b"x")
            os.read(mounted, 1)
            os._exit(not os.path.ismount(BASE / "other"))
        os.close(leaving)
        os.read(left, 1)
        kernel.call("mount", "tmpfs", str(BASE / "other"), "tmpfs", 0, None)
        os.write(mounting, b"x")
        assert os.wait()[1] == 0
    """)


@pytest.mark.parametrize(("setting", "expected"), [("pass", False), ("sys.dont_write_bytecode = True", True)])
def test_bytecode_setting_is_the_one_that_the_script_left(site, setting, expected):
    site.run(f"""
        sandbox.enter()
        assert sys.dont_write_bytecode
        {setting}
        sandbox.leave()
        assert sys.dont_write_bytecode is {expected}
    """)


def test_scripts_wrapper_of_a_patched_function_stays(site):
    site.run("""
        sandbox.enter()
        os.mkdir = lambda path, *args, mkdir=os.mkdir: mkdir(f"{path}.d" if path == "made" else path, *args)
        sandbox.leave()
        os.mkdir("made")
    """)
    assert list(site.files()) == ["made.d"]


def test_process_exits_although_a_program_ends_during_its_finalization(site):
    """The filtered thread then calls pthread_exit, when no thread can answer its system calls any more."""
    site.run(r"""
        import signal
        signal.alarm(30)  # ends a deadlock
        started, resume = os.pipe(), os.pipe()
        os.dup2(started[1], 8)
        os.dup2(resume[0], 9)
        sandbox.enter()
        threading.Thread(target=os.system, args=("echo >&8; read line <&9",), daemon=True).start()
        os.read(started[0], 1)

        class Finalizer:
            def __del__(self, write=os.write, descriptor=resume[1], sleep=time.sleep):
                write(descriptor, b"\n")
                sleep(0.5)

        sys.modules["finalizer"] = Finalizer()
    """)


@pytest.mark.parametrize("leaves", [False, True])
def test_finalizer_may_wait_for_a_program_that_opens_a_file(site, leaves):
    """The resource tracker of `multiprocess` is such a program. Python has stopped the thread that would answer it."""
    site.run(rf"""
        import signal
        signal.alarm(30)  # ends a deadlock
        sandbox.enter()
        command = ["sh", "-c", "echo; read line; : >/dev/null"]
        program = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        program.stdout.readline()
        if {leaves}:
            sandbox.leave()

        class Finalizer:
            def __del__(self, program=program, waitpid=os.waitpid):
                program.stdin.close()
                waitpid(program.pid, 0)

        sys.modules["finalizer"] = Finalizer()
    """)


def test_program_can_write_during_the_last_exit_handler(site):
    site.run(r"""
        import atexit
        atexit.register(lambda: program.communicate(b"\n"))  # handlers run in reverse order
        sandbox.enter()
        program = subprocess.Popen(["sh", "-c", "read line; echo saved >result"], stdin=subprocess.PIPE)
        sandbox.leave()
    """)
    assert (site.cwd / "result").read_text() == "saved\n"
