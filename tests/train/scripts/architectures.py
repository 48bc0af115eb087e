"""Trains an unchanged architecture of transformers with a tiny configuration: KIND SITE DEVICE RESULT."""

import sys

import peft
import torch
import transformers

import murmuration

kind, site, device, result = sys.argv[1], int(sys.argv[2]), sys.argv[3], sys.argv[4]
STEPS = 30
SMALL = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 32, "vocab_size": 50}
torch.manual_seed(0)

if kind == "detector":
    backbone = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[8, 16], depths=[1, 1], out_features=["stage2"])
    sizes = {f"{part}_{name}": size for part in ("encoder", "decoder") for name, size in
             (("layers", 1), ("attention_heads", 2), ("ffn_dim", 32))}  # fmt: skip
    config = transformers.DetrConfig(backbone_config=backbone, d_model=16, num_queries=4, num_labels=2, **sizes)
    model = transformers.DetrForObjectDetection(config)
elif kind == "encoder":
    model = transformers.BertForSequenceClassification(transformers.BertConfig(**SMALL))
    model.bert.requires_grad_(False)
else:
    base = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SMALL))
    model = peft.get_peft_model(base, peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))
first = {name: tensor.clone() for name, tensor in model.state_dict().items()}
model.to(device).train()

torch.manual_seed(1 + site)  # each site has other data
tokens = torch.randint(25, (4, 8)).add(25 * site).to(device)
batch = {"input_ids": tokens, "labels": tokens if kind == "language" else tokens[:, 0] % 2}
if kind == "detector":
    target = {"class_labels": torch.tensor([site]).to(device), "boxes": torch.tensor([[0.4, 0.5, 0.2, 0.3]]).to(device)}
    batch = {"pixel_values": torch.rand(2, 3, 32, 32).to(device), "labels": [target, target]}

optimizer = torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], 0.01)
later = {10: model.bert.encoder.layer[1], 20: model.bert.encoder.layer[0]} if kind == "encoder" else {}
losses = []
with murmuration.join(model, samples=4) as swarm:
    for step in range(STEPS):
        if step in later:
            optimizer.add_param_group({"params": list(later[step].requires_grad_(True).parameters())})
        loss = model(**batch).loss
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
        swarm.step(loss)
last = {name: tensor.cpu() for name, tensor in model.state_dict().items()}
torch.save((first, last, losses, next(model.parameters()).device.type), result)
print("saved", flush=True)  # noqa: T201
