"""Objects of data and plotting libraries are restored in another process, whether or not its setup has built them."""

import pytest

from tests.unit.transparent.snapshot.running import assert_restorable, record, write_script

pytestmark = pytest.mark.slow


def test_hdf5_files_are_opened_again(tmp_path):
    h5py = pytest.importorskip("h5py")
    for number in range(4):
        with h5py.File(tmp_path / f"{number}.h5", "w") as file:
            file["group/values"] = [number, number + 10]
    script = """
        import h5py
        first, seen = h5py.File("0.h5"), []
        for step in range(4):
            shard = h5py.File(f"{step}.h5")
            group, values = shard["group"], shard["group/values"]
            seen.append(int(values[0]))
            if step:
                with h5py.File("0.h5") as closed:
                    stale = closed["group/values"]
            commit()
            seen += [int(one[1]) for one in (first["group/values"], shard["group/values"], group["values"], values)]
        report((seen, bool(closed), bool(stale)))
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


def test_lmdb_databases_are_opened_again(tmp_path):
    lmdb = pytest.importorskip("lmdb")
    for name in "abcd":
        with lmdb.open(str(tmp_path / name)) as database, database.begin(write=True) as transaction:
            transaction.put(b"key", name.encode())
    script = """
        import lmdb
        def read(database):
            with database.begin() as transaction:
                return transaction.get(b"key").decode()
        first, seen = lmdb.open("a", readonly=True, lock=False), []
        for name in "bcd":
            shard = lmdb.open(name, readonly=True, lock=False)
            commit()
            seen += [read(first), read(shard)]
        report(seen)
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


@pytest.mark.parametrize(("library", "call"), [("h5py", "File('out', 'w')"), ("lmdb", "open('out')")])
def test_database_that_is_open_for_writing_is_a_problem(tmp_path, library, call):
    pytest.importorskip(library)
    script = f"import {library}\nout = {library}.{call}\ncommit()\nreport(bool(out))"
    (problem,) = record(write_script(tmp_path, script), tmp_path)["problems"]
    assert "out is open for writing" in problem


def test_sentencepiece_model_is_kept(tmp_path):
    sentencepiece = pytest.importorskip("sentencepiece")
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(["ab ba abc"] * 9), model_prefix=tmp_path / "pieces", vocab_size=8
    )
    script = """
        import sentencepiece
        tokenizer, seen = sentencepiece.SentencePieceProcessor(model_file="pieces.model"), []
        for text in ("ab", "ba abc"):
            commit()
            seen.append(tokenizer.encode(text))
        report(seen)
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


@pytest.mark.extended
def test_arrays_with_arbitrary_strides_and_addresses_are_restored(tmp_path):
    script = """
        import pickle, numpy as np, torch
        for step in range(2):
            gathered = pickle.loads(pickle.dumps(np.zeros((10, 1 - step))))  # as from all_gather_object
            selected = np.arange(24).reshape(2, 3, 4)[:, [step]]
            boxes = torch.zeros(1 - step, 4).numpy()
            commit()
        report([one.tolist() for one in (gathered, selected, boxes)])
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


FRAME = """
        import numpy as np, pandas as pd
        def build(rows=40_000):
            words = [f"word {row}" for row in range(rows)]
            return pd.DataFrame({
                "count": np.arange(rows), "value": np.linspace(0, 1, rows), "text": words,
                "object": pd.Series(words, dtype=object), "group": pd.Categorical(["a", "b"] * (rows // 2)),
                "time": pd.date_range("2020", periods=rows, freq="h"), "optional": pd.array(range(rows), "Int64"),
            })
"""


def test_large_data_frames_are_checked_at_every_step(tmp_path):
    script = """
        frames, seen = [build(), build().set_index(["group", "time"])], []
        for step in range(7):
            if step == 5:
                frames[0].loc[31_000, "count"] = -1
            seen += [int(frame.iloc[31_000]["count"]) for frame in frames]
            commit()
            assert not heap.image().header.unchecked, step
        report(seen)
    """
    assert_restorable(write_script(tmp_path, FRAME + script), tmp_path)


def test_guard_of_a_data_frame_sees_every_write_and_no_read(tmp_path):
    script = """
        from keepstep.transparent.snapshot.large_data.array_guards import ArrayGuard
        writes = [f"frame.iloc[7, {column}] = frame.iloc[8, {column}]" for column in range(7)]
        writes += ["frame['new'] = 1", "del frame['text']", "frame.index += 1", "frame.columns = list('abcdefg')"]
        wrong = []
        for write in writes:
            frame = build(100)
            guard = ArrayGuard(frame._mgr)
            frame.iloc[3], frame["text"].str.len(), frame.groupby("group")["value"].mean(), repr(frame)
            early, manager = guard.has_fired(), frame._mgr
            exec(write)
            if early or not (guard.has_fired() or frame._mgr is not manager):
                wrong.append((write, early))
        report(wrong)
    """
    assert record(write_script(tmp_path, FRAME + script), tmp_path)["outcome"] == "[]"
