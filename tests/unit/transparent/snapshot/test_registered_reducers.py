"""A native object that cannot be pickled, such as a simulator, is captured once the script registers a reducer."""

import pytest

from tests.unit.transparent.snapshot.running import assert_restorable, record, write_script

pytestmark = pytest.mark.slow

SCRIPT = """
    import copyreg, sqlite3

    def load(data):
        world = sqlite3.connect(":memory:", isolation_level=None)
        if data:
            world.deserialize(data)
        return world

    if {registered}:
        copyreg.pickle(sqlite3.Connection, lambda world: (load, (world.serialize(),)))
    world = load(b"")
    world.execute("create table moves (step, padding)")
    for step in range(4):
        commit()
        world.execute("insert into moves values (?, zeroblob({row_bytes}))", [step])
    report(world.execute("select step from moves").fetchall())
"""


def test_problem_with_a_native_object_suggests_a_reducer(tmp_path):
    script = write_script(tmp_path, SCRIPT.format(registered=False, row_bytes=1))
    assert "copyreg.pickle()" in str(record(script, tmp_path)["problems"])


@pytest.mark.parametrize("row_bytes", [1, 200_000])
def test_registered_reducer_restores_a_changing_native_object(tmp_path, row_bytes):
    script = write_script(tmp_path, SCRIPT.format(registered=True, row_bytes=row_bytes))
    assert_restorable(script, tmp_path)


WRAPPERS = """
import sqlite3
class Saved:
    def __init__(self): self.database = sqlite3.connect(":memory:")
    def __getstate__(self): return self.database.serialize()
    def __setstate__(self, state):
        self.__init__()
        self.database.deserialize(state)
class Reconnected(Saved):
    def __reduce__(self): return Reconnected, ()
"""


def script_with_wrapper(folder, name):
    (folder / "site-packages").mkdir()
    (folder / "site-packages/wrappers.py").write_text(WRAPPERS)
    script = f"""
        import sys
        sys.path.append("{folder}/site-packages")
        import wrappers
        table = wrappers.{name}()
        table.database.executescript("create table steps (step)")
        for step in range(3):
            table.database.executescript(f"insert into steps values ({{step}})")
            commit()
        report(table.database.execute("select * from steps").fetchall())
    """
    return write_script(folder, script)


def test_wrapper_that_serializes_its_native_part_is_pickled(tmp_path):
    assert_restorable(script_with_wrapper(tmp_path, "Saved"), tmp_path)


def test_wrapper_whose_pickle_drops_its_native_part_stays_a_problem(tmp_path):
    assert "cannot be read" in record(script_with_wrapper(tmp_path, "Reconnected"), tmp_path)["problems"][0]
