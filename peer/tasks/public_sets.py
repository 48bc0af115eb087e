"""Tasks on public data sets, for studies: `digits-mlp`, `mnist-mlp`, and `dataset` for CIFAR, FEMNIST and others."""

import gzip
import importlib.util
from abc import ABC, abstractmethod
from functools import cache, cached_property, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec

from peer.errors import TrainerError
from peer.train.local_task import FileHash, StartFile, note, started
from peer.train.task import Data
from peer.train.team.modules import Modules
from peer.train.team.running import UserFile, task_module
from topology.parameters import Parameters

if TYPE_CHECKING:
    from numpy import float32, int64
    from numpy.typing import NDArray
    from torch import Tensor, nn

    from peer.readers.public_sets import Pairs
    from peer.tasks.dataset_sets import DatasetSplits


_WRONG_SEED = 2023
WrongLabels = Annotated[
    float,
    msgspec.Meta(ge=0, le=1, description="Share of the training samples that get another label, drawn at random."),
]


def with_wrong_labels(train: Data, share: float) -> Data:
    """Return a training set in which a share of the samples has another label. All devices draw the same ones."""
    import numpy as np
    import torch

    labels_N = train.targets.numpy().copy()
    num_classes = int(labels_N.max()) + 1
    random = np.random.RandomState(_WRONG_SEED)
    wrong = random.permutation(len(labels_N))[: round(share * len(labels_N))]
    labels_N[wrong] += random.randint(1, max(2, num_classes), len(wrong))
    return Data(train.inputs, torch.from_numpy(labels_N % num_classes))


class ClassTask(ABC):
    """Base class of classification tasks: cross-entropy loss and accuracy."""

    metric_name = "accuracy"

    def __init__(self, wrong_labels: float) -> None:
        self._wrong_labels = wrong_labels

    @cached_property
    def _data(self) -> tuple[Data, Data]:
        train, test = self._load()
        return with_wrong_labels(train, self._wrong_labels) if self._wrong_labels else train, test

    @abstractmethod
    def _load(self) -> tuple[Data, Data]:
        """Return the training set and the test set. Labels are int64 [N]."""

    def source(self, team: str) -> str:  # noqa: ARG002  the interface
        """Return an expression that builds the model with the names in `networks`, or "" if there is none.

        `team` is the expression for the model in the task's Python file.
        """
        return ""

    def train_data(self) -> Data:
        return self._data[0]

    def test_data(self) -> Data:
        return self._data[1]

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        from torch.nn.functional import cross_entropy

        return cross_entropy(output, target)

    def metric(self, output: Tensor, target: Tensor) -> float:
        return float((output.argmax(1) == target).cpu().double().mean())


NUM_TRAIN = 1300
NUM_PIXELS = 64
NUM_CLASSES = 10
_SPLIT_SEED = 1998  # of the split into training and test set; the year of the data
_FILE = "datasets/data/digits.csv.gz"


class DigitsMlp(ClassTask):
    """Perceptron 64 - `hidden` - 10 with ReLU, cross-entropy, accuracy; 1300 training and 497 test samples.

    The data is scikit-learn's copy of the UCI set "Optical Recognition of Handwritten Digits" [Alpaydin & Kaynak 1998],
    8 x 8 pixels. The model learns in seconds on a CPU.
    """

    class Config(Parameters, frozen=True):
        """`hidden`: units of the hidden layer. More: a larger model; the set needs few. 0: none, a convex problem."""

        hidden: Annotated[int, msgspec.Meta(ge=0, le=65_536)] = 64
        start: str = ""
        """As for tasks on local data."""
        start_sha256: FileHash = ""
        depth: Annotated[int, msgspec.Meta(ge=1, le=64)] = 1
        """Number of hidden layers. Several get He's initial weights, which keep the signal's variance."""
        wrong_labels: WrongLabels = 0.0

    def __init__(self, config: Config) -> None:
        super().__init__(config.wrong_labels)
        self._config = config
        hidden = [config.hidden] * config.depth if config.hidden else []
        self._widths = (NUM_PIXELS, *hidden, NUM_CLASSES)

    def model(self) -> nn.Module:
        from peer.tasks.networks import perceptron

        if len(self._widths) == 3:
            perceptron((NUM_PIXELS, NUM_CLASSES))  # all releases draw these numbers first, so their weights agree
        return started(perceptron(self._widths), self._config.start, self._config.start_sha256)

    def source(self, team: str) -> str:  # noqa: ARG002  the interface
        return f"perceptron({self._widths})"

    def _load(self) -> tuple[Data, Data]:
        return _split_digits(_digits_file())


def _digits_file() -> Path:
    """Find the file without importing scikit-learn, which takes 1.3 s. Reading the file takes 0.01 s."""
    package = importlib.util.find_spec("sklearn")
    for folder in (package.submodule_search_locations or ()) if package else ():
        path = Path(folder) / _FILE
        if path.is_file():
            return path
    raise TrainerError("the digits come with scikit-learn, which is not installed here: pip install scikit-learn")


@cache  # simulations and tests open the task hundreds of times in one process
def _table(path: Path) -> NDArray[float32]:
    """Return the rows of the file. Callers must not change them."""
    import numpy as np

    with gzip.open(path, "rt") as file:
        return np.loadtxt(file, delimiter=",", dtype=np.float32)


def _split_digits(path: Path) -> tuple[Data, Data]:
    import numpy as np
    import torch

    table = _table(path)
    # RandomState gives the same numbers in every version of numpy, so all devices get the same split.
    order = np.random.RandomState(_SPLIT_SEED).permutation(len(table))
    pixels = torch.from_numpy(table[order, :NUM_PIXELS] / 16.0)
    digits = torch.from_numpy(table[order, NUM_PIXELS].astype(np.int64))
    return Data(pixels[:NUM_TRAIN], digits[:NUM_TRAIN]), Data(pixels[NUM_TRAIN:], digits[NUM_TRAIN:])


MNIST_PIXELS = 28 * 28


class MnistMlp(ClassTask):
    """Perceptron 784 - `hidden` - 10 with ReLU, cross-entropy, accuracy.

    The folder has the idx files of [LeCun, Cortes & Burges 1998, The MNIST database of handwritten digits], or of
    Fashion-MNIST or KMNIST. If it has both train-* and t10k-*, they are the training and the test set. If it has only
    one set, a random `test_share` of it is the test set.
    """

    class Config(Parameters, frozen=True):
        """The folder with the files, and the size of the model."""

        path: Annotated[str, msgspec.Meta(min_length=1)]
        """Folder with the idx files, gzipped or not."""
        hidden: Annotated[int, msgspec.Meta(ge=1, le=65_536)] = 64
        """Units of the hidden layer. More: a larger model."""
        test_share: Annotated[float, msgspec.Meta(gt=0, lt=1)] = 0.2
        """Share that is held out for testing, if there is no test set."""
        start: str = ""
        """As for tasks on local data."""
        start_sha256: FileHash = ""
        wrong_labels: WrongLabels = 0.0

    def __init__(self, config: Config) -> None:
        super().__init__(config.wrong_labels)
        self._config = config

    def model(self) -> nn.Module:
        from peer.tasks.networks import perceptron

        model = perceptron((MNIST_PIXELS, self._config.hidden, NUM_CLASSES))
        return started(model, self._config.start, self._config.start_sha256)

    def source(self, team: str) -> str:  # noqa: ARG002  the interface
        return f"perceptron({(MNIST_PIXELS, self._config.hidden, NUM_CLASSES)})"

    def _load(self) -> tuple[Data, Data]:
        from peer.readers.public_sets import idx_sets

        folder = Path(self._config.path)
        found = {name: _as_data(folder, name, pair) for name, pair in idx_sets(folder).items()}
        if not found:
            raise TrainerError(f"{folder}: no train-images-idx3-ubyte or t10k-images-idx3-ubyte here (gzipped or not)")
        if len(found) == 2:
            return found["train"], found["t10k"]
        return _split_mnist(next(iter(found.values())), self._config.test_share)


def _as_data(folder: Path, name: str, pair: Pairs) -> Data:
    import torch

    images, labels = pair
    if images.shape[1:] != (28, 28):
        raise TrainerError(f"{folder}: {name} has images {images.shape} and {len(labels)} labels")
    pixels = torch.from_numpy(images.reshape(len(images), MNIST_PIXELS)).float() / 255.0
    return Data(pixels, torch.from_numpy(labels).long())


def _split_mnist(whole: Data, test_share: float) -> tuple[Data, Data]:
    import numpy as np
    import torch

    count = len(whole.targets)
    order = torch.from_numpy(np.random.RandomState(_SPLIT_SEED).permutation(count))
    train, test = order[round(count * test_share) :], order[: round(count * test_share)]
    return Data(whole.inputs[train], whole.targets[train]), Data(whole.inputs[test], whole.targets[test])


Model = Literal["auto", "gn-lenet", "char-lstm", "perceptron"]


class DatasetTask(ClassTask):
    """A public data set and a model that suits it: cross-entropy, accuracy.

    `hub` is a name on the Hugging Face hub, such as "flwrlabs/femnist", or any other `datasets.load_dataset` path.
    `path` is one of these files or folders:

        CIFAR-10, CIFAR-100      the Python or the binary version, packed or not
        LEAF                     the JSON files that its scripts write
        MNIST and similar sets    idx files, gzipped or not
        a play or a chat (.txt)  the speaker on a line with a colon, and the text below it
        Parquet, CSV, JSON       as the `datasets` library reads them, and folders from `save_to_disk`

    With `person`, a scenario gives each peer the samples of one person, or of several where there are more persons than
    peers (`data.how`). All images must have the same size. The model gets the last 80 bytes of a text.
    """

    class Config(Parameters, frozen=True, kw_only=True):
        """The source of the set, its columns, and the model."""

        hub: str = ""
        """Name of the set on the Hugging Face hub, e.g. "flwrlabs/femnist". Either this or `path`."""
        path: str = ""
        """File or folder with the set."""
        subset: str = ""
        """Which part, of a set on the hub that has several."""
        revision: str = ""
        """Commit of the set on the hub, so that it stays the same."""
        input: str = ""
        """Column that the model sees. Empty: the one with a usual name."""
        label: str = ""
        """Column to predict. Empty: the one with a usual name."""
        person: str = ""
        """Column with the owner of each sample. Scenarios then give each peer the samples of one person, or of several
        if there are more persons than peers. Empty: no owners."""
        persons: Annotated[int, msgspec.Meta(ge=0)] = 0
        """Use only this number of persons, those with the most samples. 0: all."""
        test_share: Annotated[float, msgspec.Meta(gt=0, lt=1)] = 0.1
        """Share to test on, where the set has no part for that."""
        model: Model = "auto"
        """gn-lenet: a small convolutional network. char-lstm: reads letter by letter. perceptron: one hidden layer.
        auto: by the kind of samples."""
        hidden: Annotated[int, msgspec.Meta(ge=0, le=65_536)] = 0
        """Width of the model. 0: 64, of char-lstm 256."""
        file: str = ""
        """Python file with a function `model` that returns your network. It gets images as numbers from -1 to 1, [N, C,
        height, width]."""
        sha256: FileHash = ""
        modules: Modules = msgspec.field(default_factory=dict)
        params: dict[str, Any] = msgspec.field(default_factory=dict)
        """Keyword arguments of that function."""
        start: StartFile = ""
        start_sha256: FileHash = ""
        wrong_labels: WrongLabels = 0.0

        def __post_init__(self) -> None:
            if bool(self.hub) == bool(self.path):
                raise ValueError("hub, path: give one of them")
            if self.hidden % 4:
                raise ValueError(f"hidden: must be a multiple of 4, got {self.hidden}")
            if self.file and (self.model != "auto" or self.hidden):
                raise ValueError("model, hidden: apply only to built-in models; leave them out with `file`")
            if self.persons and not self.person:
                raise ValueError("person: is missing; `persons` counts those in it")

    def __init__(self, config: Config) -> None:
        super().__init__(config.wrong_labels)
        self._config = config

    def model(self) -> nn.Module:
        from peer.tasks.networks import built_model, with_input_layer

        sets, config = self._sets, self._config
        if config.file:
            file = UserFile(Path(config.file), config.sha256, config.modules)
            own = task_module(file, ("model",), config.params).model(**config.params)
            name, model = Path(config.file).name, with_input_layer(sets.train.inputs, own)
        else:
            name = self._kind
            model = built_model(name, sets.train.inputs.shape[1:], sets.num_classes, config.hidden)
        size = sum(parameter.numel() for parameter in model.parameters())
        _note_once(f"{config.hub or config.path}: {sets.described}; model {name} with {size:,} parameters")
        return started(model, config.start, config.start_sha256)

    def source(self, team: str) -> str:
        inputs = self._sets.train.inputs
        if not self._config.file:
            shape = tuple(inputs.shape[1:])
            return f"built_model({self._kind!r}, {shape}, {self._sets.num_classes}, {self._config.hidden})"
        layer = "Pixels" if inputs.ndim == 4 else "Letters"  # as in `with_input_layer`
        return team if inputs.is_floating_point() else f"nn.Sequential({layer}(), {team})"

    def _load(self) -> tuple[Data, Data]:
        return self._sets.train, self._sets.test

    def train_groups(self) -> NDArray[int64] | None:
        """Return the owner of each training sample, int64 [N], or None if the set has no owners."""
        return self._sets.persons

    @cached_property
    def _sets(self) -> DatasetSplits:
        from peer.tasks.dataset_sets import read_sets

        return read_sets(self._config)

    @property
    def _kind(self) -> str:
        """The kind of model that suits the samples. Raises `TrainerError` if the task names another kind."""
        inputs = self._sets.train.inputs
        usual = "perceptron" if inputs.is_floating_point() else "gn-lenet" if inputs.ndim == 4 else "char-lstm"
        kind = self._config.model
        if kind not in ("auto", usual):
            raise TrainerError(f"task.model = {kind!r}: is not for samples of this kind; {usual!r} is")
        return usual


@lru_cache(maxsize=100)
def _note_once(line: str) -> None:
    """Log a line only in the first run of a sweep."""
    note(line)
