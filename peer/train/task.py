"""`Task`, the interface of tasks on a public data set, and the registry of all tasks.

Like every component (`topology.registry`), a task is a class with a nested frozen `Config`. Other packages register
tasks in the entry point group `murmuration.tasks`. **Import torch inside the methods, not at the top of the file**,
because the daemon imports tasks to check their parameters and must not load torch.
"""

from typing import TYPE_CHECKING, NamedTuple, Protocol

from peer.errors import ConfigError
from peer.train.local_task import LocalTask, TaskTraits
from topology.errors import ComponentError
from topology.registry import ComponentSpec, Registry

if TYPE_CHECKING:
    from torch import Tensor, nn


class Data(NamedTuple):
    """N samples on the CPU: `inputs` [N, ...] for the model, and `targets` [N, ...] for the loss."""

    inputs: "Tensor"
    targets: "Tensor"


class Task(Protocol):
    """A model, a data set, a loss and a metric. Draw all random numbers from torch's default generator."""

    metric_name: str
    """The display name of `metric`, such as "accuracy"."""

    def model(self) -> "nn.Module":
        """Return a new model. Its random weights are the same on every device, because all use the same seed."""

    def train_data(self) -> Data:
        """Return the training set. The trainer takes this device's share, and needs integer targets [N] to split it."""

    def test_data(self) -> Data:
        """Return the common test set."""

    def loss(self, output: "Tensor", target: "Tensor") -> "Tensor":
        """Return the mean loss of a batch as a differentiable scalar."""

    def metric(self, output: "Tensor", target: "Tensor") -> float:
        """Return the metric; larger is better. Any metric but "accuracy" gets up to 10,000 samples at once."""


tasks: Registry[Task | LocalTask] = Registry(
    "task",
    "murmuration.tasks",
    {
        "dataset": "peer.tasks.public_sets:DatasetTask",
        "digits-mlp": "peer.tasks.public_sets:DigitsMlp",
        "file": "peer.tasks.file:FileTask",
        "images": "peer.tasks.pretrained.tasks:ImageTask",
        "language": "peer.tasks.pretrained.tasks:LanguageTask",
        "least-squares": "peer.tasks.least_squares:LeastSquares",
        "mnist-mlp": "peer.tasks.public_sets:MnistMlp",
        "script": "peer.tasks.file:ScriptTask",
        "table": "peer.tasks.table.task:TableTask",
        "text": "peer.tasks.pretrained.tasks:TextTask",
    },
)


def task_traits(name: str) -> TaskTraits:
    """Return the traits that a task declares itself. A subclass inherits none, because it may change model and loss."""
    try:
        traits = vars(tasks.piece(name)).get("traits")
    except ComponentError:  # the checks report an unknown task
        return TaskTraits()
    return traits if isinstance(traits, TaskTraits) else TaskTraits()


def public_task(spec: ComponentSpec) -> Task:
    """Build a task on a public set. Raises `ConfigError` for a task on local data."""
    task = tasks.build(spec.name, spec.params)
    if isinstance(task, LocalTask):
        raise ConfigError(f"task {spec.name!r} learns from each device's own data, which cannot be split here")
    return task
