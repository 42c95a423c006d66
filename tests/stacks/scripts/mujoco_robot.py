"""A simulation with contacts and joint limits that is controlled and observed only through views."""

import mujoco
import numpy as np
import torch

XML = """
<mujoco>
  <worldbody>
    <geom type="plane" size="5 5 .1"/>
    <body name="torso" pos="0 0 .1">
      <freejoint/>
      <geom type="box" size=".1 .1 .1"/>
      <body name="leg" pos=".2 0 0">
        <joint name="hip" axis="0 1 0" range="-5 5"/>
        <geom type="capsule" size=".05" fromto="0 0 0 .2 0 0"/>
      </body>
    </body>
  </worldbody>
  <actuator><motor joint="hip" gear="5"/></actuator>
</mujoco>
"""


class Robot:
    def __init__(self, data=None):
        self.data = data or mujoco.MjData(mujoco.MjModel.from_xml_string(XML))
        self.model = self.data.model
        self.control = self.data.ctrl
        self.mass = self.model.body_mass
        self.gravity = self.model.opt.gravity
        self.views = [self.data.qpos, self.data.qvel[::-2], self.data.body("leg").xpos]
        self.views.append(torch.from_numpy(self.data.qpos))

    def randomize(self):
        self.mass[1] *= 1.1
        self.model.body_mass[2] *= 1.1
        self.gravity[2] -= 0.1
        self.model.opt.timestep *= 1.01
        self.views += [
            self.data.qacc[1:],
            torch.from_numpy(self.data.xpos[2]),
            torch.from_dlpack(self.data.qvel),
        ]

    def advance(self, action):
        data = self.data
        before = [data.time, data.nl, data.efc_force.sum(), data.contact.dist.sum(), data.solver_niter[0]]
        self.control[0] = action
        mujoco.mj_step(self.model, data, 20)
        return np.array([*before, sum(float(view.sum()) for view in self.views)])
