"""Bad input gives a one-line error and exit code 2, and the CLI never imports torch."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from keepstep.__main__ import main
from keepstep.cli.commands import run as run_command
from keepstep.cli.launch_options import FLAGS
from keepstep.cli.main import COMMANDS, run


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("")
    (tmp_path / "unreadable.py").write_text("")
    (tmp_path / "unreadable.py").chmod(0)
    (tmp_path / "folder").mkdir()


def run_rejected(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    """Run a command that must fail with exit code 2, and return its only line of output."""
    assert run(arguments) == 2
    captured = capsys.readouterr()
    assert captured.out == "" and captured.err.count("\n") == 1
    return captured.err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("run", "no script given: keepstep run [OPTIONS] SCRIPT [ARGS]..."),
        ("run missing.py", "there is no script missing.py"),
        ("run folder", "folder is not a file"),
        ("run -m no_such_module_at_all", "there is no module no_such_module_at_all"),
        ("run --no-python no-such-program", "there is no executable program no-such-program"),
        ("run -m --no-python x", "--module and --no-python are mutually exclusive"),
        (
            "run --nproc-per-node 2 --spares 2 --slots 3 train.py",
            "2 ranks and 2 spares need 4 slots, but --slots is 3",
        ),
        ("run --spares -1 train.py", "--spares must be 0 or more"),
        ("run --spares", "requires an argument"),
        ("run --mode dry train.py", "--mode must be run or observe"),
        ("run --log-dir /proc/none train.py", "cannot write the log directory /proc/none"),
        (
            "run --log-dir train.py train.py",
            "cannot write the log directory train.py (Not a directory): choose another --log-dir",
        ),
        ("run --nnodes 2 train.py", "--nnodes 2 needs --rdzv-endpoint HOST:PORT"),
        ("run --nnodes 2 --rdzv-endpoint 127.0.0.1:1 train.py", "needs a token"),
        ("run --nnodes 1:4 train.py", "--nnodes 1:4 needs --rdzv-endpoint"),
        ("run --nnodes 4:2 train.py", "--nnodes must be MIN:MAX with the smaller number first"),
        ("run --nnodes 2: train.py", "--nnodes must be N or MIN:MAX"),
        ("run --nnodes 1:2:3 train.py", "--nnodes must be N or MIN:MAX"),
        ("run --nnodes 1:2 --mode observe train.py", "--nnodes 1:2 cannot be used with --mode observe"),
        ("run --nnodes two train.py", "--nnodes must be a whole number"),
        ("run --node-rank 1 train.py", "needs --rdzv-endpoint HOST:PORT"),
        (
            "run --nnodes 2 --node-rank 0 --rdzv-endpoint 127.0.0.1:1 train.py",
            "a job on several nodes needs a token that all nodes share",
        ),
        (
            "run --nnodes 2 --node-rank 0 --rdzv-endpoint 127.0.0.1:0 train.py",
            "--rdzv-endpoint needs a fixed port, not 0",
        ),
        ("run --nnodes 2 --node-rank 0 --rdzv-endpoint a:b:c train.py", "--rdzv-endpoint must be HOST:PORT"),
        ("run --bind 0.0.0.0:29400 train.py", "a listener on 0.0.0.0 needs a token"),
        ("run --tls-cert a.pem train.py", "--tls-key is missing"),
        ("run --token-file nowhere train.py", "the token file nowhere cannot be read"),
        ("run --labels rack train.py", "--labels must be KEY=VALUE pairs"),
        ("agent", "--join is required"),
        ("agent --join host:port", "--join must be HOST:PORT"),
        ("agent --join http://127.0.0.1:1?token=abc", "--join must not contain credentials or a query"),
        ("agent --join 127.0.0.1:1", "--join needs the job's token"),
        ("controller", "no script given: keepstep controller"),
        ("run --signals-to-handle SIGKILL train.py", "--signals-to-handle must be signals"),
        ("run --numa-binding near train.py", "--numa-binding must be node"),
        ("run --local-ranks-filter x train.py", "--local-ranks-filter must be numbers"),
        ("run --unknown train.py", "No such option: --unknown"),
        ("run -m folder", "folder is a package without __main__"),
        ("run -m folder.train", "there is no module folder.train: folder has no train"),
        ("prove -m no_such_module.train", "there is no module no_such_module.train"),
        ("prove -m folder.train", "folder has no train"),
        ("prove --no-python train.py", "pass a Python script, or -m MODULE"),
        ("prove --log-dir logs train.py", "several run directories: use --keep DIR"),
        ("prove --nnodes 2 train.py", "prove runs on one machine"),
        (
            "prove --max-restarts 2 train.py",
            "--max-restarts is not supported, because prove injects a fixed set of faults",
        ),
        ("prove train.py", "no fault given"),
        ("nonsense", "No such command 'nonsense': see keepstep --help"),
        ("status folder", "folder has no ledger"),
        ("status missing", "there is no run directory missing"),
        ("status", "no run found under keepstep-runs/"),
        ("status folder --run other", "two run directories given"),
        ("incidents", "no run found"),
        ("incidents --run folder show 1", "has no ledger"),
        ("incidents show", "Missing argument 'N': see keepstep incidents show --help"),
        ("incidents show zero", "N must be a whole number"),
        ("incidents show 0", "Invalid value"),
    ],
)
def test_bad_input_gives_one_line_and_exit_code_2(
    capsys: pytest.CaptureFixture[str], arguments: str, message: str
) -> None:
    assert message in run_rejected(capsys, *arguments.split())


def test_unreadable_script_is_rejected(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "os.access", lambda path, mode, **_: "unreadable" not in str(path)
    )  # tests may run as root
    assert "cannot read unreadable.py: permission denied" in run_rejected(capsys, "run", "unreadable.py")


def test_rejected_run_creates_no_directory(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    run_rejected(capsys, "run", "missing.py")
    assert not (tmp_path / "keepstep-runs").exists()


@pytest.mark.parametrize(
    "arguments", [["--help"], ["--version"], [], ["run", "--help"], ["incidents", "--help"]]
)
def test_help_exits_with_code_0(capsys: pytest.CaptureFixture[str], arguments: list[str]) -> None:
    assert run(arguments) == 0
    assert "keepstep" in capsys.readouterr().out


@pytest.mark.slow
def test_every_torchrun_flag_is_recognized(capsys: pytest.CaptureFixture[str]) -> None:
    """A flag may be honored, ignored with a warning or rejected, but never be an unknown option."""
    code = "from torch.distributed.run import get_args_parser as p; print(*p()._option_string_actions)"
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=100, check=True
    )
    options = [option for option in done.stdout.split() if option not in ("-h", "--help")]
    assert "--nproc-per-node" in options
    for option in options:
        run(["run", option, "1", "missing.py"])
        assert "No such option" not in capsys.readouterr().err, option


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["--help"], *([name, "--help"] for name in COMMANDS)])
def test_torch_is_never_loaded_for_help(arguments: list[str]) -> None:
    code = (
        "import sys; from keepstep.cli.main import run; run(sys.argv[1:])\n"
        "sys.exit(any(name.split('.')[0] == 'torch' for name in sys.modules))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code, *arguments],
        capture_output=True,
        cwd=Path(__file__).parents[3],
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done


def test_missing_cli_dependency_suggests_reinstalling(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "click", None)
    monkeypatch.delitem(sys.modules, "keepstep.cli.main")
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 2
    message = capsys.readouterr().err
    assert "click is missing" in message and "reinstall" in message and message.count("\n") == 1


@pytest.mark.slow
def test_launcher_does_not_import_torch() -> None:
    code = "import sys, keepstep.launcher.head; sys.exit('torch' in sys.modules)"
    root = Path(__file__).parents[3]
    assert subprocess.run([sys.executable, "-c", code], cwd=root, timeout=60, check=False).returncode == 0


def listed_flags(page: str) -> set[str]:
    return set(re.findall(r"^  (?:-\w, )?--([\w-]+)", page, re.MULTILINE))


def test_short_help_of_run_lists_only_the_common_options(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["run", "--spares", "1", "-h"]) == 0
    page = capsys.readouterr().out
    assert listed_flags(page) == set(run_command.COMMON_FLAGS)
    assert page.endswith("Run `keepstep run --help` for all options.\n")


def test_long_help_of_run_lists_all_options(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["run", "--help"]) == 0
    described = {flag.name for flag in FLAGS if "run" in flag.commands and flag.description}
    assert listed_flags(capsys.readouterr().out) == {*described, "help"}


@pytest.mark.parametrize("flag", ["-h", "--help"])
def test_help_flag_after_the_script_goes_to_the_script(monkeypatch: pytest.MonkeyPatch, flag: str) -> None:
    passed = []

    def start(options, given):
        passed.extend(options.args)
        raise run_command.CommandExit(0)

    monkeypatch.setattr(run_command, "_start", start)
    assert run(["run", "train.py", flag]) == 0
    assert passed == [flag]
