"""The models of `gpu_job.py`: ResNet-50 and a Llama, which need no package but PyTorch."""

from __future__ import annotations

import importlib.util
from dataclasses import dataclass
from types import SimpleNamespace

import torch.nn.functional as F  # noqa: N812
from torch import Tensor, nn

HEAD_WIDTH = 64
CLASSES = 1000
HAS_TRANSFORMERS = importlib.util.find_spec("transformers") is not None


class Bottleneck(nn.Module):
    """A residual block with the layers and in-place operations of torchvision's."""

    def __init__(self, inputs: int, width: int, stride: int) -> None:
        super().__init__()
        outputs = 4 * width
        self.conv1 = nn.Conv2d(inputs, width, 1, bias=False)
        self.bn1 = nn.BatchNorm2d(width)
        self.conv2 = nn.Conv2d(width, width, 3, stride, padding=1, bias=False)
        self.bn2 = nn.BatchNorm2d(width)
        self.conv3 = nn.Conv2d(width, outputs, 1, bias=False)
        self.bn3 = nn.BatchNorm2d(outputs)
        self.relu = nn.ReLU(inplace=True)
        self.downsample: nn.Module | None = None
        if inputs != outputs:
            projection = nn.Conv2d(inputs, outputs, 1, stride, bias=False)
            self.downsample = nn.Sequential(projection, nn.BatchNorm2d(outputs))

    def forward(self, images: Tensor) -> Tensor:
        hidden = self.relu(self.bn1(self.conv1(images)))
        hidden = self.relu(self.bn2(self.conv2(hidden)))
        hidden = self.bn3(self.conv3(hidden))
        hidden += images if self.downsample is None else self.downsample(images)
        return self.relu(hidden)


def resnet(width: int = 64, blocks: tuple[int, ...] = (3, 4, 6, 3)) -> nn.Module:
    """Return a ResNet. The defaults give ResNet-50."""
    layers = [
        nn.Conv2d(3, width, 7, 2, padding=3, bias=False),
        nn.BatchNorm2d(width),
        nn.ReLU(inplace=True),
        nn.MaxPool2d(3, 2, padding=1),
    ]
    channels = width
    for stage, count in enumerate(blocks):
        for index in range(count):
            layers.append(Bottleneck(channels, width << stage, stride=2 if stage and not index else 1))
            channels = 4 * width << stage
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, CLASSES))


@dataclass(frozen=True, slots=True)
class LlamaSize:
    """The defaults give 1.0B parameters."""

    width: int = 1536
    layers: int = 32
    vocabulary: int = 32000

    @property
    def mlp_width(self) -> int:
        return self.width * 8 // 3 // 64 * 64


class LlamaLayer(nn.Module):
    def __init__(self, size: LlamaSize) -> None:
        super().__init__()
        self.attention_norm = nn.RMSNorm(size.width)
        self.qkv = nn.ModuleList(nn.Linear(size.width, size.width, bias=False) for _ in range(3))
        self.out = nn.Linear(size.width, size.width, bias=False)
        self.mlp_norm = nn.RMSNorm(size.width)
        self.gate = nn.Linear(size.width, size.mlp_width, bias=False)
        self.up = nn.Linear(size.width, size.mlp_width, bias=False)
        self.down = nn.Linear(size.mlp_width, size.width, bias=False)

    def forward(self, hidden: Tensor) -> Tensor:
        normed = self.attention_norm(hidden)
        query, key, value = (
            linear(normed).unflatten(-1, (-1, HEAD_WIDTH)).transpose(1, 2) for linear in self.qkv
        )
        attended = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.out(attended.transpose(1, 2).flatten(2))
        normed = self.mlp_norm(hidden)
        return hidden + self.down(F.silu(self.gate(normed)) * self.up(normed))


class PlainLlama(nn.Module):
    """A stand-in with the tensors of Hugging Face's Llama. It has no rotary embedding, so its steps are shorter."""

    def __init__(self, size: LlamaSize) -> None:
        super().__init__()
        self.embedding = nn.Embedding(size.vocabulary, size.width)
        self.layers = nn.ModuleList(LlamaLayer(size) for _ in range(size.layers))
        self.norm = nn.RMSNorm(size.width)
        self.head = nn.Linear(size.width, size.vocabulary, bias=False)

    def forward(self, tokens: Tensor) -> SimpleNamespace:
        hidden = self.embedding(tokens)
        for layer in self.layers:
            hidden = layer(hidden)
        return SimpleNamespace(logits=self.head(self.norm(hidden)))


def llama(size: LlamaSize) -> tuple[nn.Module, list[nn.Module]]:
    """Return a Llama and its layers. It is Hugging Face's if `transformers` is installed."""
    if HAS_TRANSFORMERS:
        from transformers import LlamaConfig, LlamaForCausalLM

        config = LlamaConfig(
            vocab_size=size.vocabulary,
            hidden_size=size.width,
            intermediate_size=size.mlp_width,
            num_hidden_layers=size.layers,
            num_attention_heads=size.width // HEAD_WIDTH,
            use_cache=False,
        )
        model = LlamaForCausalLM(config)
        return model, list(model.model.layers)
    plain = PlainLlama(size)
    return plain, list(plain.layers)
