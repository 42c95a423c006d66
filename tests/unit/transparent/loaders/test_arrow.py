"""Arrow's readers and slices in snapshots. tests/transparent/test_data.py trains on them."""

import textwrap

import pytest

from keepstep.transparent.integrations.pyarrow.readers import ArrowBatches
from keepstep.transparent.loaders.detaching import InlineStorages
from keepstep.transparent.snapshot import Heap, decode
from keepstep.worker.process.errors.error_origin import is_internal
from tests.unit.transparent.snapshot.running import assert_restorable, record, write_script

pa, pq = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
pytestmark = pytest.mark.slow

SETUP = """
import os, pyarrow as pa, pyarrow.parquet as pq
from keepstep.transparent import loaders
from keepstep.transparent.integrations import catalog
loaders.install()
catalog.install()
"""


def reading_script(folder, text):
    table = pa.table({"x": range(12)})
    pq.write_table(table, folder / "parquet", row_group_size=4)
    with open(folder / "stream", "wb") as file:
        file.write(b"a header")
        with pa.ipc.new_stream(file, table.schema) as writer:
            writer.write_table(table, max_chunksize=4)
    return write_script(folder, SETUP + textwrap.dedent(text))


@pytest.mark.extended
def test_readers_continue_whatever_has_happened_since_they_were_opened(tmp_path):
    script = """
        source, groups, seen = open("stream", "rb"), [2, 0], []
        source.read(8)
        stream = pa.ipc.open_stream(source)
        batches = pq.ParquetFile(pa.OSFile("parquet")).iter_batches(3, groups)
        with pq.ParquetFile("parquet") as closed, pa.memory_map("stream") as mapped:
            abandoned, metadata, schema = closed.iter_batches(1), closed.metadata, closed.schema_arrow
            next(abandoned)
        for step in range(5):
            seen += [str(next(reader, None)) for reader in (stream, batches)]
            groups.reverse()
            commit()
        report((seen, closed.closed, mapped.closed, metadata.num_rows, schema.names, bool(abandoned)))
    """
    assert_restorable(reading_script(tmp_path, script), tmp_path)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("reader = pq.ParquetFile('parquet'); os.remove('parquet')", "parquet cannot be opened again"),
        ("reader = pa.memory_map('stream', 'r+')", "stream is open for writing"),
        ("reader = pq.ParquetFile('parquet').iter_batches(row_groups=iter([0]))", "cannot be read"),
    ],
)
def test_reader_that_cannot_be_opened_again_is_a_problem(tmp_path, code, reason):
    script = reading_script(tmp_path, f"{code}\ncommit()\nreport(reader is None)")
    (problem,) = record(script, tmp_path)["problems"]
    assert reason in problem


def test_snapshot_of_a_slice_has_only_its_rows():
    table = pa.table({"x": range(90_000), "tokens": [[1, 2], None, []] * 30_000}, metadata={"a": "b"})
    slices = [whole[7:10] for whole in (table, table.to_batches()[0], table["x"], table["tokens"].chunk(0))]
    heap = Heap(InlineStorages({}), isolated=True)
    pages = heap.capture((), slices).pages
    assert sum(map(len, pages)) < 10_000
    restored = heap.restore(decode(pages), ())
    assert restored == slices and restored[0].schema.metadata == {b"a": b"b"}


def test_error_of_a_restorable_reader_belongs_to_the_script():
    batches = ArrowBatches(("iter_batches", None, (), {}))
    batches._iterator = map(open, ["a file that is missing"])
    with pytest.raises(FileNotFoundError) as raised:
        next(batches)
    assert not is_internal(raised.value)
