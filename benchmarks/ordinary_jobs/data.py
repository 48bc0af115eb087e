"""Generated tables, texts and images, and their split over unequal sites."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pandas as pd
from PIL import Image, ImageDraw
from sklearn.feature_extraction.text import CountVectorizer

Rows = npt.NDArray[np.int64]

TOPICS = {
    "billing": "invoice refund payment price receipt fee discount tax",
    "delivery": "parcel courier shipment package truck tracking warehouse postman",
    "hardware": "screen battery keyboard cable printer charger speaker camera",
    "login": "password account username code profile token session email",
}
OPENINGS = ("I have a question about", "Please check", "Something is wrong with", "Can you help me with")
SHAPES = {"triangle": 3, "square": 4, "circle": 40}  # corners


@dataclass(frozen=True)
class Samples:
    """`table` is the users' data, with the last column `target`. `features` are the same as numbers."""

    table: pd.DataFrame
    features: npt.NDArray[np.float64]

    def write(self, rows: Rows, stem: Path, *, has_target: bool = True) -> Path:
        """Write these rows as a CSV file or as a folder of images, and return its path."""
        part = self.table.iloc[rows]
        if "image" not in part:
            path = stem.with_suffix(".csv")
            part.drop(columns=[] if has_target else ["target"]).to_csv(path, index=False)
            return path
        for row, image, target in part.itertuples():
            folder = stem / target if has_target else stem
            folder.mkdir(parents=True, exist_ok=True)
            image.save(folder / f"{row:06d}.png")
        return stem

    def split(self, num_rows: int, num_sites: int, rng: np.random.Generator) -> list[Rows]:
        """Split the first rows. The sites' sizes fall from 4 to 1, and later sites have higher targets."""
        ranks = self.table["target"][:num_rows].rank(pct=True).to_numpy()
        order = np.argsort(ranks + rng.normal(size=num_rows))
        ends = np.linspace(4, 1, num_sites).cumsum()
        return [np.sort(rows) for rows in np.split(order, (num_rows * ends[:-1] / ends[-1]).astype(int))]


def numbers(num_rows: int, rng: np.random.Generator, num_columns: int = 20, num_classes: int = 2) -> Samples:
    """A table whose target is a noisy linear function of 20 columns. Without classes, it is an amount."""
    features = rng.normal(size=(num_rows, num_columns)).round(3)
    scores = features[:, :20] @ rng.normal(size=(20, num_classes or 1))
    scores += rng.gumbel(size=scores.shape)
    scores[:, 0] += 4  # the classes are unequal
    table = pd.DataFrame(features).add_prefix("x")
    if num_classes:
        table["target"] = [f"class-{index:02d}" for index in np.ravel(scores.argmax(axis=1))]
    else:
        table["target"] = (25_000 + 1000 * scores[:, 0]).round(2)
    return Samples(table, features)


def records(num_rows: int, rng: np.random.Generator, num_classes: int = 2) -> Samples:
    """Such a table with units, a skewed column, categories and empty cells."""
    samples = numbers(num_rows, rng, num_classes=num_classes)
    table = samples.table
    table["x0"] = (50 + 10 * table["x0"]).round()
    table["x1"] = np.exp(10 + table["x1"]).round(2)
    table["x2"] = pd.qcut(table["x2"], 12, labels=[f"region {letter}" for letter in "ABCDEFGHIJKL"])
    table["x3"] = pd.qcut(table["x3"], 4, labels=["none", "mild", "moderate", "severe"])
    table["x4"] = table["x4"].mask(rng.random(num_rows) < 0.05)
    return samples


def texts(num_rows: int, rng: np.random.Generator) -> Samples:
    """Questions to a help desk, each with two words of its topic and one of any topic."""
    all_words = " ".join(TOPICS.values()).split()
    rows = []
    for topic in rng.choice(list(TOPICS), num_rows):
        first, second, third = rng.permutation([*rng.choice(TOPICS[topic].split(), 2), rng.choice(all_words)])
        rows.append((f"{rng.choice(OPENINGS)} the {first}, the {second} and my {third}.", topic))
    table = pd.DataFrame(rows, columns=["text", "target"])
    return Samples(table, CountVectorizer().fit_transform(table["text"]).toarray())


def images(num_rows: int, rng: np.random.Generator) -> Samples:
    """Bright shapes on a dark ground, of random colour, size and position."""
    rows = []
    for shape in rng.choice(list(SHAPES), num_rows):
        image = Image.new("RGB", (64, 64), tuple(rng.integers(0, 100, 3)))
        circle = (rng.uniform(28, 36), rng.uniform(28, 36), rng.uniform(20, 28))
        ImageDraw.Draw(image).regular_polygon(circle, SHAPES[shape], fill=tuple(rng.integers(150, 256, 3)))
        rows.append((image, shape))
    pixels = np.stack([np.asarray(image.convert("L").reduce(4)).ravel() / 255 for image, _ in rows])
    return Samples(pd.DataFrame(rows, columns=["image", "target"]), pixels)
