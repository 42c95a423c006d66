"""For the snapshot tests' driver: simulations from the setup, later ones, and copies."""

import copy
import pickle
from builtins import commit, report

from mujoco_robot import Robot

robots = [Robot(), Robot()]
seen = []
for step in range(5):
    commit()
    seen += [robot.advance(step - 1.5).tolist() for robot in robots]
    robots[0].randomize()
    if step == 1:
        robots += [
            Robot(),
            Robot(copy.copy(robots[0].data)),
            Robot(pickle.loads(pickle.dumps(robots[0].data))),  # noqa: S301
        ]
    if step == 2:
        robots[1] = Robot()
report(seen)
