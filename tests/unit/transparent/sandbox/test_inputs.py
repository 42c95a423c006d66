"""A rank's setup reads files in one process, the files change, and a warm-up runs in another."""

from __future__ import annotations

import ast
import hashlib
import os
import queue
import random
import subprocess
import tempfile
import textwrap
import time
import zipfile
from pathlib import Path

import pytest

from keepstep.transparent import notices
from keepstep.transparent.sandbox import kernel
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.inputs import credentials, recording, watch
from keepstep.transparent.sandbox.inputs.differences import after_resume, after_warm_up
from keepstep.transparent.sandbox.inputs.record import WHOLE, InputRecord, unpack
from keepstep.transparent.sandbox.inputs.service import ProcessInputs
from keepstep.worker.process.errors import storage_errors
from tests.support.waiting import wait_until
from tests.unit.transparent.sandbox.conftest import Site

RANK = """
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.sandbox.inputs.watch import RankInputs
sandbox.record_inputs()
sandbox.record_start()
{setup}
rank = RankInputs(process_inputs(), worker=0, rank=0, world_size=1, send=lambda message: None)
history = rank.completed(sandbox.record_first_commit())
{training}
(BASE / "history").write_bytes(rank.completed(history))
(BASE / "held").write_bytes(process_inputs().reads.held.page())
print(repr(result), file=sys.stderr)
"""
WARM_UP = """
history, held = (BASE / "history").read_bytes(), (BASE / "held").read_bytes()
sandbox.enter()
sandbox.load_history(history)
sandbox.wake(0)
{setup}
differences = sandbox.input_differences(0, held)
sandbox.leave()
{training}
(BASE / "listed").write_text(repr((differences.listed, differences.unverified)))
print(repr((result, differences.reported)), file=sys.stderr)
"""
LARGE = random.Random(0).randbytes(2 << 20)
slow = pytest.mark.slow


@pytest.fixture
def any_site():
    """For what does not depend on how the sandbox contains writes."""
    with tempfile.TemporaryDirectory() as base:
        yield Site(Path(base), "auto", user=False)


def run(site, template, setup, training=""):
    code = template.format(setup=textwrap.dedent(setup), training=textwrap.dedent(training))
    return ast.literal_eval(site.run(code).splitlines()[-1])


def listed(site):
    """Return the changes that the last warm-up has listed, and those of them that leave it unverified."""
    return ast.literal_eval((site.base / "listed").read_text())


def change(site, command):
    time.sleep(0.02)  # file times are coarse
    subprocess.run(command, shell=True, cwd=site.cwd, check=True, timeout=30)


def save(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("archive/data.pkl", text)
        archive.writestr("archive/data/0", LARGE)


def stored_texts(site):
    record = InputRecord.decode(History.decode((site.base / "history").read_bytes()).inputs)
    return b"".join(map(unpack, record.contents.values()))


@slow
def test_warm_up_reads_modules_and_small_files_as_the_rank_did(site):
    site.write(
        {"model.py": "WIDTH = 1", "kit/__init__.py": "", "kit/layers.py": "N = 2", "space/x.py": "X = 3"}
    )
    site.write({"conf/a.yaml": "a: 1", "conf/b.yaml": "b: 2", "labels.txt": "cat", "run.toml": "x = 1"})
    setup = """
        import importlib.util, inspect, model, kit.layers, space.x
        result = [model.WIDTH, kit.layers.N, space.x.X, inspect.getsource(model), importlib.util.find_spec("extra")]
        result += [path.read_text() for path in sorted(Path("conf").glob("*.yaml")) if path.is_file()]
        result += [open("labels.txt").read(), os.path.getsize("labels.txt"), open("run.toml").read()]
    """
    expected = run(site, RANK, setup)
    change(
        site,
        "echo 'WIDTH = (' >model.py; rm -r conf kit/*.py space run.toml; echo dog >>labels.txt; : >extra.py",
    )
    assert run(site, WARM_UP, setup) == (expected, [])


@slow
def test_edit_reaches_a_replacement_where_it_would_have_reached_the_rank(any_site):
    any_site.write({"control.json": "1", "early.py": "N = 1", "unused.py": "N = 1"})
    setup = "result = [open('control.json').read()]"
    run(any_site, RANK, setup, "import early")
    change(any_site, "sed -i s/1/22/ control.json early.py unused.py")
    training = "import early, unused; result += [open('control.json').read(), early.N, unused.N]"
    assert run(any_site, WARM_UP, setup, training) == (["1", "22", 1, 22], [])


@slow
def test_module_behind_a_link_to_a_new_release_keeps_its_text(any_site):
    any_site.write({"one/model.py": "N = 1", "two/model.py": "N = 22"})
    change(any_site, "ln -s one current")
    setup = "sys.path.insert(0, os.path.realpath('current')); import model; result = model.N"
    run(any_site, RANK, setup)
    change(any_site, "ln -sfn two current")
    assert run(any_site, WARM_UP, setup) == (1, [])


@slow
def test_lost_directory_is_a_difference_only_if_the_warm_up_goes_without_its_files(any_site):
    any_site.write({"data/a.txt": "a", "data/b.txt": "b"})
    setup = "result = [open('data/a.txt').read(), os.path.exists('data/b.txt') and open('data/b.txt').read()]"
    run(any_site, RANK, setup)
    change(any_site, "rm -r data")
    assert run(any_site, WARM_UP, setup) == (["a", False], ["the file data/b.txt is missing"])


@slow
def test_credentials_are_read_afresh_and_never_stored(any_site):
    files = {"hf_token": "s3cret-1", "login.json": '{"access_token": "s3cret-1", "expires": 1}'}
    any_site.write(files | {"train.yaml": "width: 8\napi_key: s3cret-1\n"})
    setup = "result = [open(name).read() for name in ('hf_token', 'login.json', 'train.yaml')]"
    expected = [text.replace("1", "22") for text in run(any_site, RANK, setup)]
    assert b"s3cret" not in stored_texts(any_site)
    change(any_site, "sed -i s/1/22/g *")
    assert run(any_site, WARM_UP, setup) == (expected, [])
    by_name = "the file hf_token has changed, and is taken for a credential or a tool's own file"
    by_form = [
        f"the file {name} differs at most in what looks like a secret"
        for name in ("login.json", "train.yaml")
    ]
    assert listed(any_site) == ([by_name, *by_form], [by_name])
    change(any_site, "sed -i s/8/9/ train.yaml")
    [difference] = run(any_site, WARM_UP, setup)[1]
    assert difference == "the file train.yaml has changed, and is not stored because it holds a secret"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("tokenizer_config.json", '{"eos_token": "<|endoftext|>", "pad_token": "padding", "token": null}'),
        ("vocab.json", '{"password": 28712, "secret": 3200, "task-specific": 7}'),
        ("train.yaml", "label_key: input_ids\nmax_tokens: 10000000\napi_key: ${oc.env:KEY}\n"),
        ("latest", "global_step1000"),
        ("tokens.bin", "\0\1\2"),
    ],
)
def test_ordinary_training_files_hold_no_secret(name, text):
    assert not credentials.is_credential(name, text.encode())
    assert credentials.without_secrets(text.encode()) == text.encode()


@slow
def test_rotated_checkpoint_is_replaced_by_the_oldest_complete_one_of_the_job(site):
    def checkpoint(step):
        save(site.cwd / f"out/checkpoint-{step}/model-{step}.pt", str(step))
        site.write(
            {f"out/checkpoint-{step}/{name}": str(step) for name in ("meta.json", "trainer_state.json")}
        )

    checkpoint(5)
    checkpoint(10)
    setup = """
        import zipfile
        step = max(int(entry.name.partition("-")[2]) for entry in os.scandir("out") if entry.is_dir())
        folder = Path(f"out/checkpoint-{step}")
        result = [step, zipfile.ZipFile(folder / f"model-{step}.pt").read("archive/data.pkl").decode()]
        result += [path.read_text() for path in sorted(folder.glob("*.json"))]
    """
    run(site, RANK, setup)
    for step in (20, 30, 40):
        time.sleep(0.02)
        checkpoint(step)
    change(site, "rm -r out/checkpoint-10; truncate -s 99 out/checkpoint-20/model-20.pt")
    assert run(site, WARM_UP, setup) == ([10, "30", "30", "10"], [])
    text = "the file out/checkpoint-10/{} is missing, and a newer checkpoint stands in for it"
    assert listed(site) == ([text.format("model-10.pt"), text.format("meta.json")], [])


@slow
@pytest.mark.parametrize(
    ("old", "other", "new"),
    [
        ("step-9-rank-1.pt", "step-10-rank-0.pt", "step-10-rank-1.pt"),
        ("epoch=0-loss=1.25.ckpt", "last.ckpt", "epoch=3-loss=0.5-v1.ckpt"),
    ],
)
def test_rotated_file_is_replaced_by_one_of_its_own_series(any_site, old, other, new):
    save(any_site.cwd / old, old)
    setup = f"import zipfile; result = zipfile.ZipFile({old!r}).read('archive/data.pkl').decode()"
    run(any_site, RANK, setup)
    change(any_site, f"rm {old}")
    for name in (other, new):
        save(any_site.cwd / name, name)
    assert run(any_site, WARM_UP, setup) == (new, [])


@slow
def test_large_files_differ_unless_they_are_equal_copies_or_have_grown(any_site):
    names = ["copied.bin", "grown.bin", "patched.bin", "part-1.bin"]
    for name in names:
        (any_site.cwd / name).write_bytes(LARGE)
    setup = f"result = [len(open(name, 'rb').read(1)) for name in {names} if os.path.exists(name)]"
    run(any_site, RANK, setup)
    change(any_site, "cp copied.bin new; mv new copied.bin; echo more >>grown.bin; cp part-1.bin part-2.bin")
    change(any_site, "rm part-1.bin; echo x | dd of=patched.bin bs=1 seek=999999 conv=notrunc status=none")
    differences = ["the file patched.bin has changed", "the file part-1.bin is missing"]
    assert run(any_site, WARM_UP, setup) == ([1, 1, 1], differences)
    assert listed(any_site) == (["the file grown.bin has grown"], [])


@slow
def test_library_differs_after_an_edit_but_not_after_an_equal_installation(any_site):
    any_site.write({"site-packages/losses/__init__.py": "", "site-packages/losses/huber.py": "BETA = 1"})
    setup = "sys.path.append(os.path.abspath('site-packages')); import losses.huber; result = None"
    run(any_site, RANK, setup)
    change(any_site, "cp -r site-packages new; rm -r site-packages; mv new site-packages")
    assert run(any_site, WARM_UP, setup)[1] == []
    change(any_site, "sed -i s/1/2/ site-packages/losses/huber.py")
    assert run(any_site, WARM_UP, setup)[1] == ["the library losses in site-packages has changed"]


@slow
def test_file_that_a_child_process_holds_differs_once_it_is_replaced(any_site):
    any_site.write({"replaced.bin": "1", "overwritten.bin": "1"})
    training = """
        code = "a, b = open('replaced.bin'), open('overwritten.bin'); input('open')"
        child = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        child.stdout.read(4)
        for _ in range(2):
            process_inputs().reads.held.scan(with_children=True)
        child.communicate(b"\\n")
    """
    run(any_site, RANK, "result = None", training)
    change(any_site, "echo 2 >overwritten.bin; echo 2 >new; mv new replaced.bin")
    assert run(any_site, WARM_UP, "result = None")[1] == ["the file replaced.bin has changed"]


@slow
def test_node_without_the_ranks_caches_and_settings_stays_verified(any_site):
    names = ["../home/.cache/huggingface/hub/refs/main", "../home/.config/tool", ".git/HEAD"]
    any_site.write(dict.fromkeys(names, "old"))
    setup = f"result = [open(name).read() for name in {names} if os.path.exists(name)]"
    run(any_site, RANK, setup)
    assert b"old" not in stored_texts(any_site)
    change(any_site, "rm -r ../home/.cache; echo new | tee ../home/.config/tool >.git/HEAD")
    assert run(any_site, WARM_UP, setup) == (["new\n", "new\n"], [])
    changes, unverified = listed(any_site)
    assert len(changes) == 3 and not unverified


@pytest.fixture
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(storage_errors, "find_lost_directory", storage_errors.find_lost_directory)
    inputs = ProcessInputs()
    examine = inputs.reads.held._examine

    def examine_own(path, location):
        """Leave out the files that earlier tests have left open in this process."""
        return examine(path, location) if Path(path).is_relative_to(tmp_path) else None

    inputs.reads.held._examine = examine_own
    inputs.reads.recording = recording.InputRecording(inputs.known.own, str(tmp_path), started_ns=2**63)
    inputs.known.use_times_of(History(2**63))
    return inputs


def read_files(inputs, files):
    for name, data in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_bytes(data)
        inputs.reads.note_read(os.path.abspath(name))
    inputs.reads.end_setup()
    inputs.known.refresh_check()


@pytest.mark.slow
def test_change_beyond_the_limit_of_stored_data_is_named(inputs):
    files = {f"{number}.bin": LARGE[number:][: 1 << 20] for number in range(2)} | {"train.yaml": b"a: 1"}
    read_files(inputs, files)
    for name in files:
        Path(name).write_text("other")
    assert after_warm_up(inputs.known).reported == ["the file 1.bin has changed"]


def test_edit_is_named_if_spawned_processes_would_import_it(inputs):
    inputs.known.own.spawns = True
    read_files(inputs, {"data.py": b"N = 1"})
    Path("data.py").write_text("N = 22")
    [difference] = after_warm_up(inputs.known).reported
    assert "data.py has changed, and the processes that the script spawns" in difference


def test_sampled_file_differs_once_it_is_seen_to_be_rewritten(inputs, monkeypatch):
    monkeypatch.setattr(recording, "MAX_HASHED_BYTES", 0)
    read_files(inputs, {"tokens.bin": LARGE})
    Path("tokens.bin").write_bytes(LARGE[:5000] + b"xx" + LARGE[5002:])  # between two samples
    os.utime("tokens.bin", (1, 1))
    assert after_warm_up(inputs.known).reported == ["the file tokens.bin has changed"]


def test_library_may_write_an_equal_file_to_its_cache_again(inputs, monkeypatch):
    monkeypatch.setenv("HF_DATASETS_CACHE", os.path.abspath("datasets"))
    read_files(inputs, {"datasets/train.arrow": LARGE})
    replace_file("datasets/train.arrow", LARGE)
    assert not any(after_warm_up(inputs.known))
    replace_file("datasets/train.arrow", LARGE[::-1])
    assert after_warm_up(inputs.known).unverified


def test_cache_that_another_node_has_in_another_place_is_not_reported(inputs, monkeypatch):
    monkeypatch.setenv("HF_HUB_CACHE", os.path.abspath("node0"))
    read_files(inputs, {"node0/blob": LARGE})
    inputs.known.check.versions.loaded.clear()
    os.rename("node0", "node1")
    monkeypatch.setenv("HF_HUB_CACHE", os.path.abspath("node1"))
    differences = after_warm_up(inputs.known)
    assert differences.listed and not differences.reported


def test_rank_stores_only_the_contents_that_rank_0_lacks(inputs, monkeypatch):
    monkeypatch.setattr(inputs.known, "find_loaded_code", set)
    read_files(inputs, {"model.py": b"common", "rank1.yaml": b"own"})
    inputs.known.shared = InputRecord(contents=dict([next(iter(inputs.known.own.contents.items()))]))
    inputs.reads.record_libraries()
    assert list(map(unpack, inputs.known.own.contents.values())) == [b"own"]


def test_file_that_is_opened_anew_in_each_step_is_examined_once(inputs, monkeypatch):
    Path("tokens.bin").write_bytes(LARGE)
    digests = []
    monkeypatch.setattr(recording, "digest_of", lambda *arguments: digests.append(arguments) or "digest")
    pages = []
    for _ in range(3):
        with open("tokens.bin", "rb") as file:
            inputs.reads.note_held(file, "tokens.bin", "tokens.bin")
            pages.append(inputs.reads.held.page())
    assert len(digests) == 1 and pages[0] is pages[2] and b"tokens.bin" in pages[0]
    assert inputs.reads.held.page() == b"{}"


def test_lasting_difference_is_reported_until_it_is_undone(inputs):
    read_files(inputs, {"tokens.bin": LARGE})
    sent = []
    rounds = watch.InputRounds(inputs, worker=0, world_size=2, send=sent.append)
    for missing_rounds in (1, 3):
        os.rename("tokens.bin", "away")
        for _ in range(missing_rounds):
            rounds.run()
        os.rename("away", "tokens.bin")
        rounds.run()
    assert [event.differences for event in sent] == [(), ("the file tokens.bin is missing",), ()]


def test_rank_that_hangs_runs_no_round(inputs, monkeypatch):
    rounds = queue.Queue()
    monkeypatch.setattr(watch, "MIN_INTERVAL_S", 1 / watch.ROUNDS_PER_S)
    monkeypatch.setattr(watch.InputRounds, "run", lambda self: rounds.put(None))
    monkeypatch.setattr(inputs.known, "find_loaded_code", set)
    rank = watch.RankInputs(inputs, worker=0, rank=0, world_size=1, send=lambda message: None)
    rank.completed(History(1, 2).encode())
    try:
        rank.committed()
        rounds.get(timeout=30)
        with pytest.raises(queue.Empty):
            rounds.get(timeout=0.3)
        wait_until(lambda: rank.committed() or not rounds.empty(), 30, "a round after a commit")
    finally:
        rank.stop()


def test_ranks_of_a_large_job_share_the_checks(inputs, monkeypatch):
    monkeypatch.setattr(recording, "MAX_STORED_FILE_BYTES", 0)
    read_files(inputs, {f"{number}.bin": b"data" for number in range(200)})
    checked = []
    monkeypatch.setattr(watch.InputRounds, "_why_different", lambda self, name, held: checked.append(name))
    for worker in range(50):
        rounds = watch.InputRounds(inputs, worker=worker, world_size=2048, send=lambda event: None)
        rounds.run()
    assert len(checked) == len(set(checked)) == 200
    assert len(checked) / 50 * 2048 / rounds.interval_s <= 128  # per second, for the whole job


def replace_file(name, data):
    Path("new").write_bytes(data)
    os.utime("new", ns=(time.time_ns(),) * 2)  # file times are coarse
    os.replace("new", name)


@pytest.fixture
def added_notices(monkeypatch):
    added = []
    monkeypatch.setattr(notices, "add", added.append)
    return added


def test_large_files_are_sampled_once_the_budget_for_hashing_is_used_up(inputs, monkeypatch):
    monkeypatch.setattr(recording, "MAX_HASHED_BYTES", 2 * len(LARGE))
    monkeypatch.setattr(recording, "MAX_WELL_SAMPLED_FILES", 1)
    contents = {f"{number}.bin": LARGE for number in range(4)}
    read_files(inputs, contents)
    assert [inputs.known.own.files[name].samples for name in contents] == [WHOLE, WHOLE, 32, 3]


def test_held_file_that_has_vanished_is_passed_over(inputs):
    Path("shard.pt").write_bytes(b"data")
    with open("shard.pt", "rb") as file:
        os.remove("shard.pt")
        inputs.reads.note_held(file, "shard.pt", "shard.pt")
        assert inputs.reads.held.page() == b"{}"
    assert not inputs.known.problems


def test_limit_on_files_is_named_and_spares_code(inputs, monkeypatch, added_notices):
    monkeypatch.setattr(recording, "MAX_FILES", 2)
    read_files(inputs, dict.fromkeys(["1.txt", "2.txt", "3.txt", "4.txt", "model.py"], b"1"))
    assert [name for name, file in inputs.known.own.files.items() if not file.is_held] == [
        "1.txt",
        "2.txt",
        "model.py",
    ]
    [notice] = added_notices
    assert "more than 2 small data files" in notice


@pytest.mark.parametrize(
    "name", ["secrets/keys.py", "secrets/state.pkl", ".secrets/train.yaml", "linked/word"]
)
def test_neither_contents_nor_a_plain_digest_are_kept_from_under_secrets(inputs, name):
    os.mkdir("secrets")
    os.symlink("secrets", "linked")
    read_files(inputs, {name: b"swordfish"})
    assert not inputs.known.own.contents
    assert inputs.known.own.files[name].digest not in hashlib.sha256(b"swordfish").hexdigest()
    replace_file(name, b"swordfish")  # as on a node with its own copy
    assert not any(after_warm_up(inputs.known))
    replace_file(name, b"hunter")
    differences = after_warm_up(inputs.known)
    assert name in differences.listed[0] and not differences.reported


def test_resume_names_changed_files_that_were_not_taken_for_configuration(inputs):
    small = ["labels.txt", "answer_key.json", "token_cache/train.yaml", "secrets/keys.py"]
    read_files(inputs, dict.fromkeys([*small, "same.txt"], b"1") | {"train-0.pt": LARGE, "tokens.bin": LARGE})
    for name in [*small, "train-0.pt", "tokens.bin"]:
        replace_file(name, b"22")
    resumed = after_resume(inputs.known, b"{}")
    assert [finding.name for finding in resumed.other_changes] == [*small, "train-0.pt"]
    assert [finding.describe() for finding in resumed.data_changes] == ["the file tokens.bin has changed"]


def test_resume_names_a_held_file_that_was_rewritten_in_place(inputs):
    Path("tokens.bin").write_bytes(LARGE)
    with open("tokens.bin", "rb"):
        read_files(inputs, {})
    os.utime("tokens.bin", (1, 1))
    assert not any(after_resume(inputs.known, b"{}"))
    Path("tokens.bin").write_bytes(b"other" + LARGE)
    resumed = after_resume(inputs.known, b"{}")
    assert [finding.name for finding in (*resumed.data_changes, *resumed.other_changes)] == ["tokens.bin"]


def test_equal_inode_does_not_vouch_for_a_held_file_without_a_birth_time(inputs, monkeypatch):
    monkeypatch.setattr(kernel, "birth_time_ns", lambda path, follow: None)
    Path("tokens.bin").touch()
    with open("tokens.bin", "rb"):
        read_files(inputs, {"tokens.bin": LARGE})
    os.utime("tokens.bin", (1, 1))
    assert not after_warm_up(inputs.known).reported
    Path("tokens.bin").write_bytes(LARGE[::-1])  # looks like a new file that has got the same number
    assert after_warm_up(inputs.known).reported == ["the file tokens.bin has changed"]


@pytest.mark.parametrize(("written", "is_named"), [("metrics.csv", True), ("train-1.pt", False)])
def test_overwritten_tensors_are_named_unless_the_script_has_saved_them(
    inputs, added_notices, written, is_named
):
    read_files(inputs, {"train-1.pt": LARGE})
    inputs.known.shared = InputRecord()
    rank = watch.RankInputs(inputs, worker=1, rank=1, world_size=2, send=lambda message: None)
    rank.completed(History(1, 2).encode())
    rank.note_write(os.path.realpath(written))
    replace_file("train-1.pt", b"other")
    rank._rounds.run()
    rank._name_replaced_checkpoints()
    assert any("train-1.pt has changed" in text for text in added_notices) == is_named


@slow
def test_warm_up_sees_a_change_behind_cached_attributes(file_server, inputs):
    folder = file_server.mount("node", cache_s=600, stable_inodes=False).path
    files = {"labels.txt": b"old", "tokens.bin": LARGE}
    read_files(inputs, {folder / name: data for name, data in files.items()})
    inputs.known.check.versions.loaded.clear()
    for name, data in files.items():
        os.stat(folder / name)
        (file_server.root / name).write_bytes(b"new!")
        assert os.stat(folder / name).st_size == len(data)
    inputs.start_supplying(os.path.abspath("scratch"))
    inputs.imports.stop()
    assert Path(inputs.supply.stand_in(f"{folder}/labels.txt", opens=True)).read_bytes() == b"old"
    [difference] = after_warm_up(inputs.known).reported
    assert difference.endswith("tokens.bin has changed")


def test_new_inode_numbers_are_no_change(inputs):
    read_files(inputs, {"tokens.bin": LARGE})
    loaded = inputs.known.check.versions.loaded
    path = os.path.abspath("tokens.bin")
    loaded[path] = loaded[path]._replace(inode=1)
    assert not any(after_warm_up(inputs.known))
