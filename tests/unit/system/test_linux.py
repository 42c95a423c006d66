"""The constants and the call that stand in for those of the standard library."""

import mmap
import os
import resource
import subprocess
import time

import pytest

from keepstep.system import linux


def test_constants_are_those_of_the_standard_library():
    standard = vars(mmap) | vars(os) | vars(time)
    own = {name: value for name, value in vars(linux).items() if name.isupper()}
    assert own == {name: standard[name] for name in own}


def test_open_file_limits_of_another_process_are_read_and_set():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert linux.open_file_limits(child.pid, (100, hard)) == (soft, hard)
        assert linux.open_file_limits(child.pid) == (100, hard)
    with pytest.raises(ProcessLookupError):
        linux.open_file_limits(child.pid)
