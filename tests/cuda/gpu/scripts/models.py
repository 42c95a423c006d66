"""Small models with the kernels of real ones: attention, cuDNN's convolutions and RNNs, and dropout."""

import torch
from torch import nn
from torch.nn import functional

from tests.transparent.scripts.marks import mark

VOCABULARY, LENGTH, HEAD_WIDTH, CLASSES = 256, 32, 64, 10


def backward_mark(tensor):
    """Let a test kill the rank in the middle of its backward pass."""
    if tensor.requires_grad:
        tensor.register_hook(lambda _: mark("backward"))
    return tensor


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.projection = nn.Linear(width, 3 * width)
        self.mixer = nn.Sequential(nn.Linear(width, width), nn.GELU(), nn.Dropout(0.1))

    def forward(self, x):
        heads = self.projection(self.norm(x)).view(*x.shape[:2], -1, HEAD_WIDTH).transpose(1, 2)
        attended = functional.scaled_dot_product_attention(*heads.chunk(3, dim=1), is_causal=True)
        return x + self.mixer(attended.transpose(1, 2).reshape(x.shape))


class Recurrent(nn.LSTM):
    """cuDNN keeps the state of this dropout outside PyTorch's generator."""

    def __init__(self, width):
        super().__init__(width, width, num_layers=2, dropout=0.3, batch_first=True)

    def forward(self, x):
        return super().forward(x)[0]


class LanguageModel(nn.Module):
    def __init__(self, blocks, width):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, width)
        self.blocks = nn.Sequential(*blocks)
        self.head = nn.Linear(width, VOCABULARY)

    def forward(self, tokens):
        return self.head(self.blocks(self.embedding(tokens)))


def convolution(inputs, outputs):
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, padding=1, bias=False), nn.BatchNorm2d(outputs))


class ResNet(nn.Module):
    def __init__(self, channels=16):
        super().__init__()
        self.stem = convolution(3, channels)
        self.blocks = nn.ModuleList(convolution(channels, channels) for _ in range(2))
        self.head = nn.Linear(channels, CLASSES)

    def forward(self, images):
        x = self.stem(images)
        for block in self.blocks:
            x = x + block(x.relu())
        return self.head(x.mean((2, 3)))


def build(name, width=128, depth=2):
    if name == "resnet":
        return ResNet().to(memory_format=torch.channels_last)
    blocks = [Recurrent(width)] if name == "lstm" else [Block(width) for _ in range(depth)]
    return LanguageModel(blocks, width)


def dataset(name, size=96):
    generator = torch.Generator().manual_seed(1)
    if name == "resnet":
        images = torch.randn(size, 3, 16, 16, generator=generator)
        return torch.utils.data.TensorDataset(images, torch.arange(size) % CLASSES)
    tokens = torch.randint(VOCABULARY, (size, LENGTH + 1), generator=generator)
    return torch.utils.data.TensorDataset(tokens[:, :-1], tokens[:, 1:])


def loss_of(outputs, targets):
    return functional.cross_entropy(outputs.flatten(0, -2).float(), targets.flatten())
