"""The model of train.py, in a module that each node imports from the shared directory."""

from torch import nn


def build_model(inputs):
    return nn.Sequential(nn.Linear(inputs, 32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 1))
