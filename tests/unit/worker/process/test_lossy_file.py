"""What a worker's log holds after partial and failed writes."""

import errno
import io
import os

import pytest

from keepstep.worker.process.output import _LossyFile


class SmallDisk:
    """Takes at most `piece_bytes` in each write, and fails once it is full."""

    def __init__(self, room_bytes, piece_bytes=100, error=errno.ENOSPC):
        self.room_bytes = room_bytes
        self.piece_bytes = piece_bytes
        self.error = error
        self.data = b""

    def __call__(self, file, data):
        taken = data[: min(self.piece_bytes, self.room_bytes - len(self.data))]
        if not taken:
            raise OSError(self.error, os.strerror(self.error))
        self.data += taken
        return len(taken)


@pytest.fixture
def file():
    with io.FileIO(os.devnull, "w") as log, _LossyFile(log.fileno()) as file:
        file.log = log
        yield file


def test_partial_writes_are_completed(file):
    file._write_raw = disk = SmallDisk(room_bytes=100, piece_bytes=2)
    file._write_to(file.log, b"step 1\n", 0)
    assert disk.data == b"step 1\n"


def test_torn_mark_is_completed_before_the_count_of_lost_bytes(file):
    file._write_raw = disk = SmallDisk(room_bytes=2)
    file.pending_mark = b"mark\n"
    file._write_to(file.log, b"lost", 0)
    disk.room_bytes = 200
    for data in (b"a", b"b"):
        file._write_to(file.log, data, 0)
    assert disk.data == b"mark\n\nkeepstep: 4 bytes are missing here: the disk was full\nab"


def test_mark_stays_out_of_redirected_output(file):
    file._write_raw = disk = SmallDisk(room_bytes=100)
    file.pending_mark = b"mark\n"
    file._write_to(file, b"own", 0)
    assert disk.data == b"own"


def test_script_sees_only_the_errors_of_its_own_redirection(file):
    file._write_raw = SmallDisk(room_bytes=0, error=errno.EPIPE)
    file._write_to(file.log, b"logged", 0)
    with pytest.raises(BrokenPipeError):
        file._write_to(file, b"redirected", 0)
