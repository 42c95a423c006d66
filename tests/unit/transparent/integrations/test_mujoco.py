"""The rule for MuJoCo's simulation data, on a small struct of the same form. tests/stacks has the real library."""

import ctypes
import sys
from types import SimpleNamespace

import numpy as np
import pytest

from keepstep.transparent.integrations import mujoco
from keepstep.transparent.snapshot.rules import UncopyableError


class Data(ctypes.Structure):
    """Has two values, pointers to the buffer and the arena, and a pointer into each of these."""

    _fields_ = tuple(
        (name, ctypes.c_size_t) for name in ("parena", "threadpool", "buffer", "arena", "position", "contact")
    )
    __hash__ = object.__hash__
    nbuffer = narena = 32
    pstack = 0
    model = None

    def __init__(self, threadpool=0):
        self.memory = np.zeros(8)
        start = self.memory.ctypes.data
        super().__init__(0, threadpool, start, start + self.nbuffer, start + 8, 0)
        self._address = ctypes.addressof(self)
        self.plugin_data = self.memory[:1]
        self.xpos = self.qpos = self.qvel = self.act = self.ctrl = self.memory[1:4]


@pytest.fixture
def rule(monkeypatch):
    monkeypatch.setitem(sys.modules, "mujoco", SimpleNamespace(mj_versionString=lambda: "4.2.0"))
    monkeypatch.setattr(
        mujoco, "_layout", lambda struct: mujoco._StructLayout(value_bytes=16, pointer_count=4)
    )
    return mujoco._Data()


def test_restore_copies_used_memory_except_what_belongs_to_the_process(rule):
    source = Data(threadpool=0x1111)
    source.memory[:] = 7
    source.parena = 16
    target = Data(threadpool=0x2222)
    rule.restore(target, rule.capture(source))
    assert target.memory.tolist() == [0, 7, 7, 7, 7, 7, 0, 0]
    assert (target.parena, target.threadpool) == (16, 0x2222)


@pytest.mark.parametrize("offset", [None, 0, Data.narena])
def test_restored_pointers_lead_into_the_targets_own_arena(rule, offset):
    source = Data()
    source.contact = 0 if offset is None else source.arena + offset
    target = Data()
    target.contact = target.arena + 8
    rule.restore(target, rule.capture(source))
    assert target.contact == (0 if offset is None else target.arena + offset)
    assert target.position == target.xpos.ctypes.data


def test_state_of_another_release_is_rejected(rule):
    state = rule.capture(Data())
    sys.modules["mujoco"].mj_versionString = lambda: "5.0.0"
    with pytest.raises(ValueError, match=r"saved by MuJoCo 4\.2\.0"):
        rule.restore(Data(), state)


def test_simulation_in_the_middle_of_a_step_is_not_captured(rule):
    data = Data()
    data.pstack = 8
    with pytest.raises(UncopyableError, match="another thread"):
        rule.capture(data)


def test_rule_does_not_apply_to_an_unexpected_layout(rule, monkeypatch):
    data = Data()
    assert rule.applies(data)
    data.xpos = np.zeros(3)
    assert not rule.applies(data)
    monkeypatch.setattr(mujoco, "_layout", lambda struct: None)
    assert not rule.applies(Data())
