"""The disturbed cases. The main ones get all disturbances, and their variants only the outage."""

from typing import NamedTuple

from benchmarks.gallery.cases import Case
from benchmarks.gallery.data import clothes, letters
from benchmarks.gallery.disturbed.events import EPOCHS

ADAM = Case("one_cycle", "accuracy", clothes, 2400, "classes", sites=3, rounds=EPOCHS, width=64)
SGD = ADAM._replace(script="cosine")


class Variant(NamedTuple):
    """A case, with the settings of its scenario."""

    case: Case
    settings: tuple[str, ...] = ()
    has_fedavg: bool = True  # its stand-in has no callbacks


MAIN = {"adam": Variant(ADAM), "sgd": Variant(SGD)}
VARIANTS = {
    **{name: Variant(SGD, (f"recipe={name}",)) for name in ("dfedsam-mgs", "modest", "vc-average", "monna", "dadao")},
    "pieces": Variant(ADAM._replace(script="averaged"), ("method.pieces=true", "method.codec=half")),
    "lightning": Variant(ADAM._replace(script="with_lightning"), has_fedavg=False),
    "transformers": Variant(ADAM._replace(script="with_transformers"), has_fedavg=False),
    "unequal": Variant(ADAM._replace(split="unequal classes")),
    "language": Variant(Case("small_language", "val_loss", letters, 280, "alike", 3, EPOCHS, 16, batch_size=8)),
}
