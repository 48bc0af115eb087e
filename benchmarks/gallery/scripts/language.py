"""A transformer that predicts the next letter, with AdamW, a warm-up, a cosine schedule and clipped gradients."""

import math
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import murmuration
from benchmarks.gallery.scores import val_loss
from benchmarks.gallery.site import Site

LETTERS, CONTEXT = 128, 32


class Transformer(nn.Module):
    """Returns the logits [batch, letters, context]."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.letters, self.places = nn.Embedding(LETTERS, width), nn.Embedding(CONTEXT, width)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(width, 4, 4 * width, dropout=0.0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, LETTERS))

    def forward(self, text: Tensor) -> Tensor:
        x = self.letters(text) + self.places.weight
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        for layer in self.layers:
            x = layer(x, mask, is_causal=True)
        return torch.transpose(self.head(x), 1, 2)


def network(width: int) -> nn.Module:
    return Transformer(width)


def train(site: Site) -> None:
    model = site.new_model(network)
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), weight_decay=0.1)
    schedule = torch.optim.lr_scheduler.OneCycleLR(
        optimizer, 3e-3, site.epochs * site.epoch_steps, pct_start=0.1, cycle_momentum=False, final_div_factor=1
    )
    evaluate, best = partial(val_loss, rows=site.validation), math.inf
    with murmuration.join(model, site.samples, evaluate, keep=[optimizer, schedule]) as swarm:
        for _ in range(site.epochs):
            for text, following in site.batches():
                loss = cross_entropy(model(text), following)
                optimizer.zero_grad()
                loss.backward()
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                schedule.step()
                swarm.step(loss)
            with swarm.shared():
                if (score := evaluate(model)) < best:
                    best = score
                    site.save(model, "best")
    site.save(model, "last")


if __name__ == "__main__":
    train(Site.of_command())
