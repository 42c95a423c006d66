"""Accelerate with accumulation, a scheduler, gathered metrics and saved states."""

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from marks import mark
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def loader(count, **options):
    points = torch.randn(count, 16)
    return DataLoader(TensorDataset(points, points[:, :4].argmax(1)), batch_size=4, **options)


def main():
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    set_seed(0)
    model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 4))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 60)
    model, optimizer, scheduler, training, validation = accelerator.prepare(
        model, optimizer, scheduler, loader(88, shuffle=True), loader(30)
    )
    accuracies = []
    for epoch in range(5):
        model.train()
        for points, labels in training:
            with accelerator.accumulate(model):
                accelerator.backward(nn.functional.cross_entropy(model(points), labels))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
        model.eval()
        hits = []
        for points, labels in validation:
            with torch.no_grad():
                hits.append(accelerator.gather_for_metrics(model(points).argmax(1) == labels))
            mark("evaluation")
        accuracies.append(torch.cat(hits).float().mean().item())
        accelerator.save_state(f"epoch{epoch}")
    with open(f"result{accelerator.process_index}.txt", "w") as out:
        print(accuracies, file=out)
    accelerator.end_training()


main()
