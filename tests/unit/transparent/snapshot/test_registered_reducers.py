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
