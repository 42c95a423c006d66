"""A second process continues the trackers of one that was killed, from their state at its last commit point."""

import os
import socket
import subprocess
import sys
import textwrap
from pathlib import Path
from types import SimpleNamespace

import pytest

from keepstep.transparent.integrations.wandb import runs, transaction_log
from tests.support.trackers import WANDB_OFFLINE, tensorboard_scalars, wandb_records, wandb_rows

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[4]
# The script defines `log(step)`. The rank dies after it has logged step 5, with step 4 committed.
DRIVER = """
import ast, os, signal, sys, time
from keepstep.transparent import notices, sandbox
replacement = sys.argv[1] == "replacement"
if replacement:
    sandbox.enter()
from keepstep.transparent.external import service
from keepstep.transparent.integrations import catalog
catalog.watch()
{script}
log(0)
if replacement:
    log(100)
    state = type(service.capture())(ast.literal_eval(open("state").read()))
    sandbox.leave()
    service.after_restore(state)
    for step in range(5, 8):
        log(step)
        service.capture()
    finish()
    assert not (unsent := notices.take_unsent()), unsent
else:
    for step in range(1, 5):
        log(step)
        state = service.capture()
    with open("state", "w") as file:
        file.write(repr(state.description))
    log(5)
    before_kill()
    os.killpg(0, signal.SIGKILL)
"""


def run(folder, code, *args, **variables):
    environment = {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": str(ROOT),
        "HOME": str(folder),
        "TMPDIR": str(folder),
    }
    return subprocess.run(
        [sys.executable, "-c", code, *args],
        cwd=folder,
        env=environment | WANDB_OFFLINE | variables,
        start_new_session=True,
        capture_output=True,
        text=True,
        timeout=100,
    )


def replace(folder, script):
    code = DRIVER.format(script=textwrap.dedent(script))
    rank = run(folder, code, "rank")
    assert rank.returncode == -9, rank.stderr
    replacement = run(folder, code, "replacement")
    assert replacement.returncode == 0 and "warning" not in replacement.stderr, replacement.stderr


@pytest.mark.extended
def test_tensorboard_and_log_files_have_each_step_once(tmp_path):
    script = """
        import logging
        from torch.utils.tensorboard import SummaryWriter
        logging.basicConfig(filename=f"train-{os.getpid()}.log", filemode="w", format="%(message)s")
        writer = SummaryWriter("run")
        def log(step):
            writer.add_scalar("loss", step / 2, step)
            logging.warning(step)
        before_kill, finish = writer.flush, writer.close
    """
    replace(tmp_path, script)
    assert tensorboard_scalars(tmp_path) == {("run", "loss"): [(step, step / 2) for step in range(8)]}
    assert len(os.listdir(tmp_path / "run")) == 1
    (log,) = tmp_path.glob("*.log")
    assert log.read_text().split() == list("012345567")  # the lost segment runs twice


def test_log_files_behind_a_queue_or_a_handler_are_continued(tmp_path):
    script = """
        import logging, logging.handlers, queue
        records = queue.Queue()
        closed = logging.FileHandler(f"closed-{os.getpid()}", delay=True) if replacement else logging.Handler()
        closed.close()
        logging.handlers.QueueListener(records, logging.FileHandler(f"queued-{os.getpid()}.log")).start()
        logging.getLogger("queued").addHandler(logging.handlers.QueueHandler(records))
        target = logging.FileHandler(f"buffered-{os.getpid()}.log", "w")
        logging.getLogger("buffered").addHandler(logging.handlers.MemoryHandler(1, target=target))
        late = None if replacement else logging.FileHandler("late")
        def log(step):
            for name in ("queued", "buffered"):
                logging.getLogger(name).warning("%s%d", name[0], step)
            records.join()
        before_kill = records.join
        def finish():
            (notice,) = notices.take_unsent()
            assert "late is not continued" in notice
    """
    replace(tmp_path, script)
    logs = [log.read_text().split() for log in sorted(tmp_path.glob("*.log"))]
    assert logs == [[letter + step for step in "012345567"] for letter in "bq"]


@pytest.mark.parametrize(
    ("call", "stride", "flushed"),
    [("wandb.log({'loss': step})", 1, True), ("wandb.log({'loss': step}, step=2 * step)", 2, False)],
    ids=["counted-steps-flushed", "explicit-steps-buffered"],
)
def test_wandb_continues_one_offline_run(tmp_path, call, stride, flushed):
    script = f"""
        import glob, wandb
        from keepstep.transparent.integrations.wandb import transaction_log
        from wandb.proto.wandb_internal_pb2 import Record
        wandb.init(project="test", config={{"rate": 0.1}})
        def log(step):
            {call}
            if step == 3:
                wandb.config.late = True
        def before_kill():
            (path,) = glob.glob("wandb/offline-*/*.wandb")
            while {flushed} and not any(Record.FromString(r).history.step.num == 5 for r in transaction_log.read(path)):
                time.sleep(0.1)
        def finish():
            assert dict(wandb.config) == {{"rate": 0.1, "late": True}}
            if {flushed}:
                wandb.finish()
    """
    replace(tmp_path, script)
    assert wandb_rows(tmp_path) == [(stride * step, {"loss": step}) for step in range(8)]
    records = wandb_records(tmp_path)
    assert len({record.run.run_id for record in records if record.HasField("run")}) == 1
    assert sum(record.HasField("exit") for record in records) == 1


def test_wandb_in_the_sandbox_does_not_connect_to_its_server(tmp_path):
    code = """if True:
        from keepstep.transparent import sandbox
        sandbox.enter()
        from keepstep.transparent.integrations import catalog
        catalog.watch()
        import wandb
        wandb.login(key="0" * 40)
        run = wandb.init(mode="online", id="run", resume="must")
        run.log({"loss": 1})
        open(run.dir + "/model", "w").close()
        run.finish()
    """
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        done = run(tmp_path, code, WANDB_BASE_URL=url)
        assert done.returncode == 0, done.stderr
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    assert not (tmp_path / "wandb").exists()


def test_transaction_log_keeps_records_across_blocks_and_stops_at_damage(tmp_path):
    records = [bytes([size % 251]) * size for size in (32768 - 17, 0, 100_000, 5, 40_000)]
    with open(path := tmp_path / "run.wandb", "wb") as file:
        file.write(b":W&B\xe1\xbe\x00")
        for record in records:
            transaction_log.append(file, record)
    assert list(transaction_log.read(str(path))) == records
    assert list(transaction_log.read(str(path), 2)) == records[3:]
    os.truncate(path, path.stat().st_size - 1)
    assert list(transaction_log.read(str(path))) == records[:-1]


def test_wandb_rows_beyond_the_limit_get_one_warning(capsys):
    online = SimpleNamespace(_settings=SimpleNamespace(_offline=False))
    recent = runs._Run(online, "")
    for step in range(4):
        recent.remember(step, True, bytes(runs.MAX_RECENT_BYTES // 4))
    assert not capsys.readouterr().err
    for step in range(4, 9):
        recent.remember(step, True, b"row")
    assert capsys.readouterr().err.count("could lose some of them") == 1


def test_wandb_without_a_private_name_stays_silent_with_a_notice(tmp_path):
    code = """if True:
        from keepstep.transparent import notices, sandbox
        from keepstep.transparent.integrations import catalog
        sandbox.enter()
        import wandb
        starter = wandb.sdk.wandb_init._WandbInit
        make_settings, set_suffix = starter.make_run_settings, starter.set_sync_dir_suffix
        del starter.set_sync_dir_suffix  # as in release 0.19.6
        catalog.watch()
        starter.set_sync_dir_suffix = set_suffix
        assert starter.make_run_settings is make_settings
        assert wandb.init(mode="offline").disabled
        print(*notices.take_unsent())
    """
    done = run(tmp_path, code)
    assert "so a replacement logs nothing to the run" in done.stdout, done.stderr


def test_a_wandb_run_that_cannot_be_opened_is_restored_as_a_disabled_one(tmp_path):
    code = """if True:
        import os
        from keepstep.transparent import notices, sandbox
        from keepstep.transparent.integrations import catalog
        from keepstep.transparent.snapshot.rules import rule_for
        sandbox.enter()
        catalog.watch()
        import wandb
        wandb.init()
        sandbox.leave()
        os.environ["WANDB_SERVICE"] = "damaged"
        run = rule_for(wandb.Run).create(wandb.Run, '{"run_id": "lost", "mode": "offline"}', None)
        run.log({"loss": 1})
        wandb.log({"loss": 1})
        print(*notices.take_unsent())
    """
    done = run(tmp_path, code)
    assert "a replacement may log nothing" in done.stdout, done.stderr
