"""Builds vectors of Gymnasium's environments with the usual wrappers, and with episodes that end soon."""

import functools

import ale_py
import gymnasium
from gymnasium import wrappers

gymnasium.register_envs(ale_py)


def wrapped(name):
    if name.startswith("ALE/"):  # these have sticky actions
        environment = gymnasium.make(name, frameskip=1, obs_type="grayscale", max_num_frames_per_episode=700)
        environment = wrappers.MaxAndSkipObservation(environment, 4)
        environment = wrappers.FrameStackObservation(environment, 2)
    else:
        environment = gymnasium.make(name, max_episode_steps=70)
        environment = wrappers.NormalizeReward(wrappers.NormalizeObservation(environment))
    return wrappers.ClipReward(wrappers.RecordEpisodeStatistics(environment), -1, 1)


def vector_of(name, count):
    return gymnasium.vector.SyncVectorEnv([functools.partial(wrapped, name)] * count)
