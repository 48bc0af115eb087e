# /// script
# dependencies = ["pandas", "torch", "transformers"]
# ///
"""Classify texts with a pretrained model. The data are a CSV file with the columns text and label."""

import pandas as pd
from transformers import AutoModelForSequenceClassification, AutoTokenizer

classes = ["billing", "login"]
MODEL = "distilbert/distilbert-base-uncased"
tokenizer = AutoTokenizer.from_pretrained(MODEL)


def model():
    """Return the pretrained model with a new head. Only the head is trained and sent; the rest is on every device."""
    found = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=len(classes), use_safetensors=True)
    found.base_model.requires_grad_(False)
    return found


def data(path):
    """Return pairs of a text and the index of its class."""
    rows = pd.read_csv(path).dropna(subset=["text", "label"])
    return [(text, classes.index(kind)) for text, kind in zip(rows["text"], rows["label"], strict=True)]


def collate(samples):
    """Return a batch as the model takes it."""
    texts, kinds = zip(*samples, strict=True)
    batch = tokenizer(list(texts), padding=True, truncation=True, max_length=256, return_tensors="pt")
    return {**batch, "labels": batch["input_ids"].new_tensor(kinds)}
