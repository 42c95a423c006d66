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
