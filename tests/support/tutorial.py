"""Run the commands of docs/tutorial.md, and compare their output with the lines that it shows."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import psutil

from tests.support.processes import cut_power
from tests.support.waiting import wait_until

PAGE = Path(__file__).resolve().parents[2] / "docs/tutorial.md"
SHOWN_FOLDER = "/shared/tutorial"
WAIT_S = 600.0
# Steps, fractions, PIDs and hashes differ between runs. Small numbers, such as ranks and lost steps, must not.
# Whether a step is recomputed depends on the moment of the kill.
VARYING = re.compile(r"1(?= recomputed)|(?<=step )[1-9]\d*|\d+\.\d+|\b(?:\d{2,}|[0-9a-f]{4,})\b")


def blocks(heading: str) -> list[str]:
    """Return the code blocks of one section."""
    section = PAGE.read_text(encoding="utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"(?ms)^```\w+\n(.*?)^```", section)


def _line_pattern(line: str) -> str:
    pattern = "[0-9a-f.]+".join(re.escape(part) for part in VARYING.split(line.strip()))
    # The widths of a table's columns depend on their values.
    pattern = re.sub(r"(\\ |━|─)\1*", r"\1+", pattern)
    return pattern.replace(SHOWN_FOLDER, r"\S+")


def first_missing_line(shown: str, output: str) -> str | None:
    """Return the first shown line that `output` lacks or has out of order. It may have other lines too."""
    remaining = iter(output.splitlines())
    for line in shown.splitlines():
        pattern = _line_pattern(line)
        if not any(re.fullmatch(pattern, printed.strip()) for printed in remaining):
            return line
    return None


def final_weights(output: str) -> str:
    [digest] = re.findall(r"final weights: (\w+)", output)
    return digest


@dataclass(frozen=True)
class RunningCommand:
    process: subprocess.Popen[bytes]
    log: Path

    def output(self) -> str:
        return self.log.read_text(encoding="utf-8", errors="replace")

    def wait_for_lines(self, shown: str) -> None:
        wait_until(
            lambda: first_missing_line(shown, self.output()) is None,
            WAIT_S,
            "the tutorial's lines",
            poll_s=0.25,
            ended=lambda: self.process.poll() is not None,
            details=lambda: f"missing: {first_missing_line(shown, self.output())}\n{self.output()}",
        )

    def press_ctrl_c(self) -> None:
        os.killpg(self.process.pid, signal.SIGINT)


class TutorialShell:
    """A shell without GPUs, in which the tests' Python environment is active."""

    def __init__(self, folder: Path, environment: Mapping[str, str]) -> None:
        self._folder = folder
        self._commands_started = 0
        self._environment = {
            **environment,
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}",
            "CUDA_VISIBLE_DEVICES": "",
            "HF_HUB_OFFLINE": "1",
            "KEEPSTEP_VERBOSE": "0",
            "OMP_NUM_THREADS": "1",
        }

    @contextlib.contextmanager
    def start(self, command: str) -> Iterator[RunningCommand]:
        self._commands_started += 1
        log = self._folder / f"command-{self._commands_started}.txt"
        with log.open("wb") as file:
            process = subprocess.Popen(
                ["bash", "-c", command.strip()],
                cwd=self._folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        try:
            yield RunningCommand(process, log)
        finally:
            if process.poll() is None:
                root = psutil.Process(process.pid)
                cut_power([root, *root.children(recursive=True)])
                process.wait(WAIT_S)

    def run(self, command: str, shown: str = "") -> str:
        """Assert that a command succeeds and prints the shown lines. Return its output."""
        with self.start(command) as running:
            assert running.process.wait(WAIT_S) == 0, running.output()
            running.wait_for_lines(shown)
            return running.output()

    def train_without_keepstep(self) -> str:
        """Save the script, run it under torchrun, and return the hash of its weights."""
        script, command, shown = blocks("Train without Keepstep")
        (self._folder / "train.py").write_text(script, encoding="utf-8")
        return final_weights(self.run(command, shown))
