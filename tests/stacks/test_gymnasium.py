"""Gymnasium's environments are restored exactly, or reported with a way out."""

import os
import textwrap

import pytest

from tests.stacks.checks import MARKS, SCRIPTS, check_exact_recoveries, check_resume
from tests.transparent.harness import JobDescription, Kill
from tests.unit.transparent.snapshot import running

pytestmark = MARKS

PROLOGUE = """
import random, zlib
from keepstep.transparent.integrations import catalog
catalog.watch()
import ale_py, gymnasium, numpy
from environments import vector_of
random.seed(0)
seen = []
"""


@pytest.fixture
def script(tmp_path, monkeypatch):
    """Return a function that writes a script for the driver of snapshots."""
    paths = [running.ENVIRONMENT["PYTHONPATH"], str(SCRIPTS), os.environ["PYTHONPATH"]]
    monkeypatch.setitem(running.ENVIRONMENT, "PYTHONPATH", os.pathsep.join(paths))
    return lambda source: running.write_script(tmp_path, PROLOGUE + textwrap.dedent(source))


@pytest.mark.parametrize("name", ["ALE/Breakout-v5", "Hopper-v5"], ids=["atari", "mujoco"])
def test_ppo_is_recovered_exactly(tmp_path, name):
    job = JobDescription(SCRIPTS / "ppo.py", [name])
    check_exact_recoveries(tmp_path, job, Kill(45), Kill(55, ranks=(0,)))


def test_ppo_on_atari_resumes_from_a_checkpoint(tmp_path):
    check_resume(tmp_path, JobDescription(SCRIPTS / "ppo.py", ["ALE/Breakout-v5"]))


@pytest.mark.parametrize("name", ["ALE/Qbert-v5", "Ant-v5", "Reacher-v5", "Humanoid-v5", "CartPole-v1"])
def test_vector_continues_through_resets_and_reseeding(tmp_path, script, name):
    source = f"""
        vector = vector_of("{name}", 2)
        vector.reset(seed=1)
        vector.action_space.seed(1)
        for rollout in range(6):
            commit()
            if rollout == 4:
                vector.reset(seed=5)
            for _ in range(50):
                *results, details = vector.step(vector.action_space.sample())
                seen.append(zlib.crc32(b"".join(result.tobytes() for result in results)))
            seen.append(str(details.get("lives")))
        report(seen)
    """
    running.assert_restorable(script(source), tmp_path)


def test_emulator_keeps_what_its_clone_lacks(tmp_path, script):
    source = """
        def emulator_for(game):
            emulator = ale_py.ALEInterface()
            emulator.setInt("random_seed", 1)
            emulator.setFloat("repeat_action_probability", 0.9)
            emulator.setBool("color_averaging", True)
            emulator.loadROM(ale_py.roms.get_rom_path(game))
            return emulator

        without_game = ale_py.ALEInterface()
        emulators = [emulator_for("breakout")]
        for rollout in range(6):
            commit()
            if rollout == 2:
                emulators.append(emulator_for("seaquest"))
                saved = emulators[0].cloneState()
            if rollout == 3:
                emulators[0].restoreState(saved)
            if rollout == 4:
                emulators[0].loadROM(ale_py.roms.get_rom_path("pong"))
            for emulator in emulators:
                act = emulator.act
                for _ in range(192):
                    seen.append(zlib.crc32(emulator.getScreen(), zlib.crc32(emulator.getRAM())))
                    act(random.choice(emulator.getMinimalActionSet()), paddle_strength=random.random())
        report(zlib.crc32(repr(seen).encode()))
    """
    running.assert_restorable(script(source), tmp_path)


def test_emulator_that_replays_differently_makes_the_restore_unverified(tmp_path, script):
    path = script("""
        emulator = gymnasium.make("ALE/Pong-v5").unwrapped.ale
        type(emulator).__base__.act(emulator, 0)  # no recording has this frame
        commit()
        report([heap.assumptions.unverified, emulator.lives()])
    """)
    running.record(path, tmp_path)
    (report,) = running.restore(path, tmp_path)
    assert "emulator: this Atari emulator differs" in report["outcome"]


@pytest.mark.parametrize(
    "arguments", ["'CartPole-v1', 2, 'async'", "'ALE/Pong-v5', 2"], ids=["async", "native"]
)
def test_vector_that_cannot_be_saved_is_reported_with_its_alternative(tmp_path, script, arguments):
    source = f"""
        vector = gymnasium.make_vec({arguments})
        commit()
        vector.close()
        report(None)
    """
    (problem,) = running.record(script(source), tmp_path)["problems"]
    assert problem.startswith("vector: ")
    assert 'vectorization_mode="sync"' in problem
