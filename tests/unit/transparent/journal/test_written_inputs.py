"""Which of the script's writes mark an input as the job's own."""

import pytest

from keepstep.transparent.journal.written_inputs import WrittenInputs, mark_of
from keepstep.worker.process.inputs.setup_inputs import SetupInputs

SETTINGS, DATA = "latest/state.json", "latest/buffer.npy"


@pytest.mark.parametrize(
    ("written", "marked"),
    [
        ("step-1/state.json", [SETTINGS]),
        ("step-1/buffer.npy", [DATA]),
        ("latest", [SETTINGS, DATA]),
        ("step-2/state.json", []),
    ],
)
def test_write_marks_the_inputs_that_it_replaces(tmp_path, written, marked):
    (tmp_path / "step-1").mkdir()
    (tmp_path / "latest").symlink_to("step-1")
    inputs = WrittenInputs(SetupInputs(files={SETTINGS: "1"}).encode(), [DATA], str(tmp_path), tmp_path)
    inputs.note_write(str(tmp_path / written))
    assert [name for name in (SETTINGS, DATA) if mark_of(tmp_path, name).exists()] == marked
