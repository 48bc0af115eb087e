"""LoRA adapters in the first two layers of MiniLM, with AdamW and a linear schedule. `width` is their rank."""

from functools import partial

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from transformers import AutoModel

import murmuration
from benchmarks.gallery.scores import accuracy
from benchmarks.gallery.site import Site

MINILM = "sentence-transformers/all-MiniLM-L6-v2"


class Classifier(nn.Module):
    """Classifies the mean of a text's tokens. The token 0 is padding."""

    def __init__(self, rank: int) -> None:
        super().__init__()
        encoder = AutoModel.from_pretrained(MINILM, num_hidden_layers=2, add_pooling_layer=False)
        self.encoder = get_peft_model(encoder, LoraConfig(r=rank, lora_alpha=16, target_modules=["query", "value"]))
        self.head = nn.Linear(encoder.config.hidden_size, 10)

    def forward(self, tokens: Tensor) -> Tensor:
        mask = tokens > 0
        states = self.encoder(input_ids=tokens, attention_mask=mask).last_hidden_state
        logits: Tensor = self.head((states * mask[..., None]).sum(1) / mask.sum(1, keepdim=True))
        return logits


def network(width: int) -> nn.Module:
    return Classifier(width).train()


def train(site: Site) -> None:
    model = site.new_model(network)
    optimizer = torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], lr=2e-3)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, site.epochs * site.epoch_steps)
    evaluate, best = partial(accuracy, rows=site.validation), -1.0
    with murmuration.join(model, site.samples, evaluate, keep=[optimizer, schedule]) as swarm:
        for _ in range(site.epochs):
            for tokens, labels in site.batches():
                loss = cross_entropy(model(tokens), labels)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                schedule.step()
                swarm.step(loss)
            with swarm.shared():
                if (score := evaluate(model)) > best:
                    best = score
                    site.save(model, "best")
    site.save(model, "last")


if __name__ == "__main__":
    train(Site.of_command())
