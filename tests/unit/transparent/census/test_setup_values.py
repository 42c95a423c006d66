"""Which values of libraries a replacement takes from the rank's setup, and which it keeps."""

import os
import socket
import sys
import tempfile
import textwrap
import time
import types

import pytest

from keepstep.transparent import notices
from keepstep.transparent.census import inventory, setup_values
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.snapshot.interpreter import library_values

PRELUDE = "import collections, dataclasses, datetime, functools, os, pathlib, socket, time, uuid\n"
RANK_FOLDER = "runs/calm-otter-7f3a9c21d0e84b6f9a015c2e77b3d840"
OWN_FOLDER = "runs/bold-heron-11be40d2"
PLACES = {
    "global": ("state = NAME", "state"),
    "path": ("state = pathlib.Path(NAME, 'logs')", "str(state.parent)"),
    "path that was used": ("state = pathlib.Path(NAME); state.exists()", "str(state)"),
    "nested": ("state = {'run': [0, {'folder': NAME}]}", "state['run'][1]['folder']"),
    "class attribute": ("class A: folder = NAME", "A.folder"),
    "attribute": ("class A: pass\nstate = A(); state.folder = NAME", "state.folder"),
    "frozen slot": (
        "@dataclasses.dataclass(frozen=True, slots=True)\nclass A: folder: str\nstate = A(NAME)",
        "state.folder",
    ),
    "named tuple": ("state = {0: collections.namedtuple('A', 'size folder')(1, NAME)}", "state[0].folder"),
    "closure": ("state = (lambda folder: lambda: folder)(NAME)", "state()"),
    "cached result": ("@functools.cache\ndef state(): return NAME\nstate()", "state()"),
    "id in the name": ("state = NAME.partition('/')[2]", "'runs/' + state"),
}


@pytest.fixture
def install(monkeypatch, tmp_path):
    """Return a function that runs a library's setup anew, as each process does."""
    modules = {}
    monkeypatch.setattr(inventory, "sys", types.SimpleNamespace(modules=modules))
    monkeypatch.setattr(notices, "_notices", [])
    monkeypatch.chdir(tmp_path)

    def install(source, name=""):
        module = modules["library"] = types.ModuleType("library")
        module.__file__ = "/site-packages/library.py"
        monkeypatch.setitem(sys.modules, "library", module)
        module.NAME = name
        exec(PRELUDE + textwrap.dedent(source), vars(module))
        if "cache" not in source:
            del module.NAME
        return vars(module)

    return install


def found_values(*folders):
    """Return the encoded values that a replacement takes without further evidence."""
    return library_values.encode([value for value in search(*folders) if value.used_ids is None])


def search(*folders):
    libraries = inventory.LibraryInventory(lambda obj: False)
    libraries.add_new_modules()
    history = History(time.time_ns() - 10**10, directories=tuple(map(os.path.abspath, folders)))
    values = setup_values.find_setup_values(libraries, history)
    assert not any(map(libraries.compare, libraries.watches)), "the search must not look like a change"
    return values


@pytest.mark.parametrize(("source", "folder"), PLACES.values(), ids=PLACES)
def test_replacement_takes_the_folder_of_the_rank(install, source, folder):
    install(source, RANK_FOLDER)
    stored = found_values(RANK_FOLDER)
    variables = install(source, OWN_FOLDER)
    variables["NAME"] = OWN_FOLDER

    assert library_values.restore(stored) == stored
    assert eval(folder, variables) == RANK_FOLDER
    assert notices._notices == []


@pytest.mark.parametrize(
    "value",
    [
        "datetime.datetime.now()",
        "datetime.datetime.now(datetime.UTC)",
        "time.time_ns()",
        "datetime.datetime.now().strftime('out/%b%d_%H-%M-%S.%f')",
    ],
)
def test_replacement_takes_the_time_of_the_setup_before_it_names_a_file(install, value):
    rank = install(f"state = {value}")["state"]
    stored = found_values()
    variables = install(f"state = {value}")
    assert variables["state"] != rank

    library_values.restore(stored)
    assert variables["state"] == rank


@pytest.mark.parametrize(
    "value",
    ["socket.gethostname()", "'10.20.30.40'", "str(os.getpid())", "time.time()", "uuid.uuid4().hex"],
)
def test_value_that_describes_the_process_is_not_taken(install, value):
    install(f"state = {value}")
    assert "library" not in found_values(f"logs/{socket.gethostname()}-10.20.30.40-{os.getpid()}")


def test_folder_that_the_setup_only_makes_sure_of_is_no_evidence(install):
    install("import tempfile\nstate = tempfile.gettempdir() + '/library-1234.socket'")
    assert "library" not in found_values(tempfile.gettempdir())


def test_replacement_keeps_a_folder_that_it_really_has(install):
    install("state = NAME + '/cache.bin'", RANK_FOLDER)
    stored = found_values(RANK_FOLDER)
    variables = install("state = NAME + '/cache.bin'", OWN_FOLDER)
    os.makedirs(OWN_FOLDER)

    assert OWN_FOLDER in library_values.restore(stored)
    assert variables["state"].startswith(OWN_FOLDER)


def test_replacement_that_lacks_the_place_passes_the_value_on(install):
    install("state = {'folder': NAME}", RANK_FOLDER)
    stored = found_values(RANK_FOLDER)
    variables = install("state = None")

    assert library_values.restore(stored) == stored
    assert variables["state"] is None


@pytest.mark.parametrize(
    ("folder", "count"), [(RANK_FOLDER, 1), ("runs/baseline", 0), (f"cache/{'0a' * 20}", 0)]
)
def test_generated_name_that_cannot_be_set_gets_a_notice(install, folder, count):
    install("state = {NAME}", folder)
    found_values(folder)
    assert [f"library.state holds {folder!r}" in notice for notice in notices._notices] == [True] * count


def test_limit_on_the_number_of_values_gets_a_notice(install):
    install(f"state = [NAME + '/' + str(n) for n in range({setup_values.MAX_VALUES + 1})]", RANK_FOLDER)
    assert found_values(RANK_FOLDER).count(RANK_FOLDER) == setup_values.MAX_VALUES
    assert ["library.state" in notice for notice in notices._notices] == [True]


def updated(candidates):
    """Return the values at the next commit point, if no module has been imported."""
    return candidates.update(inventory.LibraryInventory(lambda obj: False), 0)


def after_writing(*paths):
    """Return the encoded values of a rank that has written these paths after its setup."""
    values = search()
    candidates = setup_values.CandidateIds(values)
    for path in paths:
        candidates.note_write(os.path.abspath(path))
    return library_values.encode(updated(candidates) or values)


def restored(install, source, name, stored, *rank_pages):
    """Return the variables of a replacement's library, and the values that it passes on."""
    variables = install(source, name)
    variables["NAME"] = name
    return variables, library_values.restore(stored, (stored.encode(), *rank_pages))


@pytest.mark.parametrize(("source", "folder"), PLACES.values(), ids=PLACES)
def test_replacement_takes_an_id_that_first_names_a_file_after_the_setup(install, source, folder):
    install(source, RANK_FOLDER)
    variables, _ = restored(install, source, OWN_FOLDER, after_writing(f"{RANK_FOLDER}/best.pt"))
    assert eval(folder, variables) == RANK_FOLDER


@pytest.mark.parametrize(("source", "folder"), PLACES.values(), ids=PLACES)
def test_replacement_keeps_its_id_if_the_rank_has_not_used_its_own(install, source, folder):
    install(source, RANK_FOLDER)
    variables, _ = restored(install, source, OWN_FOLDER, after_writing("runs/best.pt"))
    assert eval(folder, variables) == OWN_FOLDER


@pytest.mark.parametrize(
    ("value", "name"),
    [
        ("uuid.uuid4()", "state.hex"),
        ("uuid.uuid4().hex", "state[:8]"),
        ("''.join(chr(97 + byte % 26) for byte in os.urandom(8))", "state"),
    ],
)
def test_id_in_the_journal_or_the_snapshot_is_taken_by_each_later_replacement(install, value, name):
    source = f"state = {value}"
    rank = install(source)
    page = f"/data/run-{eval(name, rank)}.log".encode()
    first, passed_on = restored(install, source, "", after_writing(), page)
    second, _ = restored(install, source, "", passed_on)
    assert first["state"] == second["state"] == rank["state"]


def test_replacement_passes_on_its_own_id_once_that_names_a_file(install):
    install("state = NAME", RANK_FOLDER)
    _, passed_on = restored(install, "state = NAME", OWN_FOLDER, after_writing())
    candidates = setup_values.CandidateIds(library_values.decode(passed_on))
    candidates.note_write(os.path.abspath(OWN_FOLDER))
    second, _ = restored(install, "state = NAME", "runs/third-1", library_values.encode(updated(candidates)))
    assert second["state"] == OWN_FOLDER


@pytest.mark.parametrize(("ranks", "own"), [("0", "1"), ("socket-41", "socket-42")])
def test_used_id_does_not_vouch_for_another_part_of_a_path(install, ranks, own):
    install("state = NAME", f"project7/{ranks}")
    variables, _ = restored(install, "state = NAME", f"project7/{own}", after_writing("project7/0.log"))
    assert variables["state"] == f"project7/{own}"


def test_id_that_names_only_a_temporary_file_is_not_taken(install):
    rank = install("state = uuid.uuid4().hex")
    variables, _ = restored(
        install, "state = uuid.uuid4().hex", "", after_writing(f"/dev/shm/{rank['state']}")
    )
    assert variables["state"] != rank["state"]


@pytest.mark.parametrize("value", ["'float16'", "f'{os.getpid()}'", "'.'.join('1234')", "os.__file__ + ''"])
def test_literal_or_description_of_the_process_is_no_candidate(install, value):
    install(f"state = {value}")
    assert search() == []


def test_table_of_names_does_not_crowd_out_an_id(install):
    install(f"table = [f'model-{{n}}' for n in range({setup_values.MAX_CANDIDATES})]\nstate = uuid.uuid4()")
    assert [value.name for value in search()] == ["state"]


def test_limit_on_candidates_keeps_the_variables_that_hold_the_fewest(install, monkeypatch):
    monkeypatch.setattr(setup_values, "MAX_CANDIDATES", 2)
    install("several = [uuid.uuid4() for _ in range(3)]\nstate = uuid.uuid4()")
    assert [value.name for value in search()] == ["state", "several"]


def test_values_of_an_earlier_release_need_no_evidence(install):
    variables = install("state = NAME", OWN_FOLDER)
    library_values.restore(f'[["library", "state", [], "str", "{RANK_FOLDER}"]]')
    assert variables["state"] == RANK_FOLDER


@pytest.mark.parametrize("is_used", [True, False])
def test_library_from_a_step_is_imported_for_an_id_that_the_rank_has_used(
    install, tmp_path, monkeypatch, is_used
):
    source = "import uuid\nstate = uuid.uuid4().hex"
    candidates = setup_values.CandidateIds(())
    rank = install(source)
    candidates.note_write(os.path.abspath(rank["state"] if is_used else "log"))
    libraries = inventory.LibraryInventory(lambda obj: False)
    libraries.add_new_modules()
    stored = library_values.encode(candidates.update(libraries, 0))
    (tmp_path / "library.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    del sys.modules["library"]

    library_values.restore(stored)
    assert getattr(sys.modules.get("library"), "state", None) == (rank["state"] if is_used else None)
