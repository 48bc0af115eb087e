"""The gallery's data sets, and the ways to divide one among sites."""

from functools import cache
from pathlib import Path
from typing import Literal, NamedTuple

import pandas as pd
import torch
from sklearn.datasets import load_digits
from torch import Tensor
from torch.nn.functional import pad

from benchmarks.gallery.scripts.language import CONTEXT
from benchmarks.gallery.site import Rows
from benchmarks.gossip import read_images

Split = Literal["alike", "classes", "home", "cameras", "unequal", "unequal classes", "in order"]

AT_HOME = 0.8  # of a class, with the split "home"
CAMERAS = ((1.0, 0.0), (0.4, 0.0), (0.4, 0.6), (1.6, -0.3))  # contrast and brightness
SHOES_AND_BAGS = (5, 7, 8, 9)


class Sources(NamedTuple):
    """The folder of Fashion-MNIST, a long text, and a folder with labelled texts."""

    fashion: Path
    book: Path
    texts: Path


class DataSet(NamedTuple):
    """The rows for the sites, and those that no site has."""

    train: Rows
    test: Rows


@cache
def clothes(sources: Sources) -> DataSet:
    """Fashion-MNIST in 14 × 14 pixels."""
    parts = (read_images(sources.fashion, part) for part in ("train", "t10k"))
    return DataSet(*((torch.tensor(pixels).view(-1, 1, 14, 14), torch.tensor(labels)) for pixels, labels in parts))


def masks(sources: Sources) -> DataSet:
    """Noisy images of two pieces side by side, and the pixels of their shoes and bags."""

    def paired(images: Tensor, labels: Tensor) -> Rows:
        marked = (images > 0.1) & torch.isin(labels, torch.tensor(SHOES_AND_BAGS))[:, None, None, None]
        images, marked = (pad(torch.cat([one[::2], one[1::2]], dim=3), (0, 0, 1, 1)) for one in (images, marked))
        return images + 0.2 * torch.randn(images.shape, generator=torch.Generator().manual_seed(0)), marked.float()

    train, test = clothes(sources)
    return DataSet(paired(*train), paired(test[0][:2000], test[1][:2000]))


def letters(sources: Sources) -> DataSet:
    """Passages of a book, and their following letters. Every fortieth passage is for the test."""
    passages = torch.tensor(list(sources.book.read_bytes())).unfold(0, CONTEXT + 1, CONTEXT)
    is_test = torch.arange(len(passages)) % 40 == 0
    return DataSet(*((part[:, :-1], part[:, 1:]) for part in (passages[~is_test], passages[is_test])))


def digits(_sources: Sources) -> DataSet:
    """Digits in 8 × 8 pixels from -1 to 1."""
    pixels, classes = load_digits(return_X_y=True)
    images, labels = torch.tensor(pixels / 8 - 1).float(), torch.tensor(classes)
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    return DataSet(*((images[part], labels[part]) for part in torch.split(order, 1400)))


def questions(sources: Sources) -> DataSet:
    """The first tokens of labelled texts. The file `test.csv` is for the test."""
    from transformers import AutoTokenizer

    from benchmarks.gallery.scripts.lora import MINILM

    tokenizer = AutoTokenizer.from_pretrained(MINILM)
    train = pd.concat(pd.read_csv(file) for file in sorted(sources.texts.glob("*.csv")) if file.name != "test.csv")
    classes = sorted(set(train.category))

    def encoded(table: pd.DataFrame) -> Rows:
        tokens = tokenizer(list(table.text), max_length=20, padding="max_length", truncation=True).input_ids
        return torch.tensor(tokens), torch.tensor([classes.index(name) for name in table.category])

    return DataSet(encoded(train), encoded(pd.read_csv(sources.texts / "test.csv")))


def divided(rows: Rows, count: int, num_sites: int, split: Split) -> list[Rows]:
    """Return each site's part of `count` random rows, in a random order."""
    places = torch.randperm(len(rows[0]))[:count]
    inputs, targets = rows[0][places], rows[1][places]
    site_of = torch.arange(len(places)) % num_sites
    if split in ("classes", "home"):
        is_at_home = torch.rand(len(places)) < (AT_HOME if split == "home" else 1.0)
        site_of = torch.where(is_at_home, torch.randperm(10)[targets] % num_sites, site_of)
    elif split == "unequal":
        site_of = torch.multinomial(torch.logspace(0, 1, num_sites), len(places), replacement=True)
    elif split == "unequal classes":  # of three sites, the last has six classes
        site_of = torch.tensor([0, 0, 1, 1, 2, 2, 2, 2, 2, 2])[torch.randperm(10)][targets]
    elif split == "in order":
        site_of = places * num_sites // len(rows[0])
    return [seen_at(site, (inputs[site_of == site], targets[site_of == site]), split) for site in range(num_sites)]


def seen_at(site: int, rows: Rows, split: Split) -> Rows:
    """Return the rows as the site's camera takes them."""
    if split != "cameras":
        return rows
    contrast, brightness = CAMERAS[site]
    return rows[0] * contrast + brightness, rows[1]
