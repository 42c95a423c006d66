"""PPO on a vector of Gymnasium's environments with the usual wrappers: `ppo.py ENVIRONMENT`."""

import sys

import gymnasium
import torch
import torch.distributed as dist
from environments import vector_of

from tests.transparent.scripts.marks import mark

ROLLOUTS = 16
ROLLOUT_STEPS = 24
MINIBATCHES = 4


class Agent(torch.nn.Module):
    def __init__(self, input_size, space):
        super().__init__()
        self.is_discrete = isinstance(space, gymnasium.spaces.Discrete)
        self.body = torch.nn.Sequential(torch.nn.Linear(input_size, 8), torch.nn.Tanh())
        self.actor = torch.nn.Linear(8, int(space.n) if self.is_discrete else space.shape[0])
        self.critic = torch.nn.Linear(8, 1)

    def forward(self, inputs, actions=None):
        hidden = self.body(inputs)
        if self.is_discrete:
            policy = torch.distributions.Categorical(logits=self.actor(hidden))
        else:
            policy = torch.distributions.Independent(torch.distributions.Normal(self.actor(hidden), 1), 1)
        actions = policy.sample() if actions is None else actions
        return actions, policy.log_prob(actions), self.critic(hidden)[:, 0]


def features(observations):
    inputs = torch.tensor(observations, dtype=torch.float32)
    return inputs if inputs.dim() == 2 else torch.nn.functional.avg_pool2d(inputs / 255, 10).flatten(1)


@torch.no_grad()
def roll_out(observations):
    samples = []
    outcomes = []
    for _ in range(ROLLOUT_STEPS):
        inputs = features(observations)
        actions, log_probabilities, values = agent(inputs)
        observations, rewards, terminated, truncated, _ = environments.step(actions.numpy())
        samples.append((inputs, actions, log_probabilities, values))
        outcomes.append((torch.tensor(rewards).float(), torch.tensor(terminated | truncated)))
    returns = [agent(features(observations))[2]]
    for rewards, ended in reversed(outcomes):
        returns.insert(0, rewards + 0.99 * returns[0] * ~ended)
    return observations, [*map(torch.cat, zip(*samples, strict=True)), torch.cat(returns[:-1])]


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
environments = vector_of(sys.argv[1], 2)
observations, _ = environments.reset(seed=10 * dist.get_rank())
agent = Agent(features(observations).shape[1], environments.single_action_space)
model = torch.nn.parallel.DistributedDataParallel(agent)
optimizer = torch.optim.Adam(model.parameters())
for _ in range(ROLLOUTS):
    observations, batch = roll_out(observations)
    for rows in torch.randperm(len(batch[0])).chunk(MINIBATCHES):
        inputs, actions, old_log_probabilities, old_values, returns = (column[rows] for column in batch)
        _, log_probabilities, values = model(inputs, actions)
        ratios = (log_probabilities - old_log_probabilities).exp()
        advantages = returns - old_values
        gains = torch.minimum(ratios * advantages, ratios.clamp(0.8, 1.2) * advantages)
        optimizer.zero_grad()
        ((values - returns).square() - gains).mean().backward()
        mark("reduced")
        optimizer.step()
environments.close()
