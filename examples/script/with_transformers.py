"""Fine-tunes a text classifier with the Trainer of transformers. One callback makes it part of a swarm.

murmuration run DIR -- python with_transformers.py TRAIN.csv TEST.csv OUT [MODEL]
"""

import sys

import pandas as pd
import transformers

import murmuration

train, test, out = pd.read_csv(sys.argv[1]), pd.read_csv(sys.argv[2]), sys.argv[3]
base = sys.argv[4] if len(sys.argv) > 4 else "sentence-transformers/all-MiniLM-L6-v2"
classes = sorted(set(test["category"]))  # the same on every device, although each has only some of them
tokenizer = transformers.AutoTokenizer.from_pretrained(base)


def encoded(table):
    rows = zip(table["text"], table["category"], strict=True)
    return [{**tokenizer(text, truncation=True, max_length=32), "label": classes.index(label)} for text, label in rows]


def metrics(result):
    return {"accuracy": (result.predictions.argmax(1) == result.label_ids).mean()}


transformers.set_seed(1)
model = transformers.AutoModelForSequenceClassification.from_pretrained(base, id2label=dict(enumerate(classes)))
args = transformers.TrainingArguments(
    out, num_train_epochs=6, learning_rate=2e-4, per_device_train_batch_size=16, save_strategy="no", disable_tqdm=True
)
trainer = transformers.Trainer(
    model,
    args,
    train_dataset=encoded(train),
    processing_class=tokenizer,
    compute_metrics=metrics,
    callbacks=[murmuration.callback()],
)
trainer.train()
trainer.save_model()
print(f"accuracy {trainer.evaluate(encoded(test))['eval_accuracy']:.3f}")
