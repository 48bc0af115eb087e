"""Add three lines to an existing training script, and start it with `murmuration run DIR -- python train.py`.

import murmuration

swarm = murmuration.join(model, samples=len(train_set), evaluate=accuracy)
while True:
    ...
    optimizer.step()
    swarm.step(loss)

The trainers of transformers and Lightning need only `callback()` or `lightning_callback()`. `flower(client)` runs a
client of Flower. Before `join`, `pooled_mean_std` and `pooled_categories` give all sites the same scale and classes.
`make_private` gives each record differential privacy.

Or create, run and use a device, also in a notebook:

north = murmuration.Device.create("north", data=frame, target="disease")

Or simulate swarms from Python and notebooks:

runs = murmuration.simulate("demo", {"peers.count": 50}, seeds=[1, 2, 3])
runs.plot()
"""

import importlib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from murmuration.name_clash import FOR_SIMULATION, FOR_TRAINING, check_packages

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer
    from torch.utils.data import DataLoader

    from murmuration.device import Device
    from netsim.experiments.running import Runs
    from peer.errors import ConfigError, MurmurationError
    from peer.release import VERSION as __version__  # noqa: N811
    from peer.script.flower.client import Arrays, ClientConfig
    from peer.script.metrics import Evaluate
    from peer.script.private.loader import PrivateLoader
    from peer.script.session import ScriptSession
    from peer.script.state import Stateful

__all__ = [
    "ConfigError",
    "Device",
    "MurmurationError",
    "__version__",
    "all_gather",
    "callback",
    "flower",
    "join",
    "lightning_callback",
    "make_private",
    "pooled_categories",
    "pooled_mean_std",
    "results",
    "simulate",
]

_IMPORTED_LATE = {
    "Device": ("murmuration.device", "Device"),
    "ConfigError": ("peer.errors", "ConfigError"),
    "MurmurationError": ("peer.errors", "MurmurationError"),
    "__version__": ("peer.release", "VERSION"),
}
"""Name -> its module and its name there. They are imported on first use, after the check for clashing names."""

if not TYPE_CHECKING:  # type checkers would accept any name

    def __getattr__(name: str) -> Any:
        if name not in _IMPORTED_LATE:
            raise AttributeError(f"module 'murmuration' has no attribute {name!r}")
        check_packages(FOR_TRAINING)
        module, attribute = _IMPORTED_LATE[name]
        return getattr(importlib.import_module(module), attribute)


def __dir__() -> list[str]:
    return __all__


def join(
    model: "nn.Module | Sequence[nn.Module] | Mapping[str, nn.Module]",
    samples: int,
    evaluate: "Evaluate | None" = None,
    *,
    keep: "Sequence[Stateful]" = (),
    by_epochs: bool | None = None,
    unfreezes: bool | None = None,
    batch_size: int | None = None,
    higher_is_better: bool | None = None,
    average: object = None,
    statistics: Literal["shared", "frozen", "local"] = "shared",
    test: "Evaluate | None" = None,
) -> "ScriptSession":
    """Join the swarm of the device that runs this script. Return when `model` has its starting weights.

    `model` is a module, or a list or dictionary of all modules that the script trains. `evaluate` gets these as a
    `ModuleList` or `ModuleDict`. A script joins once; a later call trains alone.

    `samples` is the number of local training samples. `evaluate(model)` returns a score. It is called in evaluation
    mode, without gradients. `murmuration status` shows the score under the function's name. A higher score is better,
    unless that name is one of a loss, such as `val_loss`. `higher_is_better` overrules both. All devices get the same
    first weights in place of their random ones.

    `evaluate` may also return a dictionary of numbers. Its first entry is the score, and that entry's name gives the
    direction. `test(model)` returns the same forms. It is called once for each version, and decides nothing.
    A nested dictionary gives names such as `macro avg/f1-score`. The mean over the sites omits values that are not
    finite. `test` has no time limit, and is never called without a daemon. In a swarm with noise or a secret merge, no
    metric leaves the site.

    With `samples=0` beside a site with samples, this site only measures. `join` then waits for a version and loads
    it, and the loops are empty.
    If no site has samples, as with streams, all sites train. In a job, `samples=0` always means that the site measures.

    Call `step(loss)` after each optimizer step. A round is an epoch over `samples`, or an equal part of a long one.
    `batch_size` is the number of samples in a step, with all accumulated batches and all processes. By default it is
    read from the model's input in the first step. After each round, the neighbours' models are mixed into `model`, in
    place. Adam also gets the swarm's shared second moments.
    If the loop or a custom sampler drops the last batch, pass only the `samples` that an epoch uses.

    Between two mixes, `model` drifts towards the local data. Validate and save the swarm's model instead:

        with swarm.shared():
            score = validate(model)

    `swarm.score` is the mean of all sites' `evaluate`. Give it to `ReduceLROnPlateau`, so that all sites decide alike.

    `average` is a moving average of the weights (EMA), or a list of them. It is a copy of the model or of one of its
    modules, such as torch's AveragedModel, or it has `shadow_params`. The script updates it as usual. After each mix,
    in `shared` and at the end, it has the average of the swarm's models instead of the local ones.
    Sites that take different numbers of steps get slightly different averages.

    With `statistics="frozen"`, batch normalisation works at sites with unlike data. After three rounds, all sites train
    with the averaged running statistics, and clip their gradients to the usual norm from before.
    Hooks apply this until the `with` block ends, so save a `state_dict` inside the block, and not the pickled model.
    A script without a daemon does not freeze.

    With `statistics="local"`, batch normalisation keeps this site's running statistics, also in `shared` and at the
    end. That suits sites with other cameras or sensors. Versions and exports have the averaged statistics.

    Pass `unfreezes=True` if the script unfreezes layers later. All frozen parameters are then exchanged from the
    start. With `False` they never are. By default they are exchanged if the model has no LoRA adapters, and if they are
    at most a million or at most as many as the trained ones. A script that unfreezes other parameters is stopped.

    The loop may count epochs or steps. A small site does fewer steps in a round and its progress is scaled up, so
    loops over epochs end together. A site whose loop ends early keeps pulling the model towards its data. In a loop
    over `swarm.range`, all sites do the same steps in a round. `by_epochs=False` gives any loop these equal steps, and
    `by_epochs=True` gives it steps that follow the samples.

    After a crash or a pause, the daemon restarts the script. `model` then gets the newest saved weights, and the
    objects in `keep` get their saved `state_dict`. Layers that were unfrozen and the optimizers' groups return
    too. `epochs`, `batches` and `range` skip what is done, and what this site has missed. So does a loop that begins at
    `steps`. The schedulers in `keep` move with the loop. `round` has the number of rounds that the swarm has finished.

    The loop may end by itself, or `step` ends the script when all rounds are done. Use `with` if later code needs
    the swarm's final model. The end of the block waits for the other devices:

        with murmuration.join(model, samples=len(train_set), keep=[optimizer, schedule]) as swarm:
            for epoch in swarm.epochs(30):
                for batch in swarm.batches(loader):
                    ...
                    swarm.step(loss)
        torch.save(model.state_dict(), "model.pt")

    A script that has ended without an error does not run again, unless its file or its arguments change.

    Several processes can form one member: `murmuration run DIR -- torchrun --nproc-per-node 2 train.py`. Each process
    calls `join` after `torch.distributed.init_process_group`. It passes its model, wrapped in `DistributedDataParallel`
    or sharded by `fully_shard`, and the total number of samples of all processes. With several machines, only
    the one with `--node-rank 0` uses `murmuration run`.

    Behind a launcher such as torchrun, use `with` or a callback. Otherwise a sharded model loses its last, unfinished
    round. The launcher must return the script's exit code.

    Without a daemon (`python train.py`) the script trains alone and prints a warning.
    """
    check_packages(FOR_TRAINING)
    from peer.script.joining import join_swarm

    return join_swarm(
        model,
        samples,
        evaluate,
        keep,
        test=test,
        by_epochs=by_epochs,
        unfreezes=unfreezes,
        batch_size=batch_size,
        higher_is_better=higher_is_better,
        average=average,
        statistics=statistics,
    )


def make_private(
    model: "nn.Module",
    optimizer: "Optimizer",
    loader: "DataLoader[Any]",
    *,
    epochs: int,
    max_grad_norm: float,
    epsilon: float | None = None,
    loss_reduction: Literal["mean", "sum"] = "mean",
) -> "tuple[nn.Module, Optimizer, PrivateLoader]":
    """Give each record differential privacy, by DP-SGD with Opacus. Call it once, before `join`.

        model, optimizer, loader = murmuration.make_private(model, optimizer, loader, epochs=10, max_grad_norm=1.0)

    It returns the same model and optimizer, and a loader with secret batches of changing size. Take exactly one
    `optimizer.step()` on each batch. That step clips each record's gradient to `max_grad_norm`, and adds noise.
    The loss must be the mean of one loss for each record, or their sum with `loss_reduction="sum"`.

    The noise lets `epochs` passes spend the swarm's `--epsilon`, or the site's stricter one, or a stricter `epsilon`.
    Steps that a crash undoes also pay, and the loop ends when the budget is spent.

    Without a swarm that has `--epsilon`, the call needs `epsilon`, and gives no guarantee for a swarm's messages.
    docs/training/data-protection.md#private-scripts lists the leaks that only a reader of the script can find.
    """
    check_packages(FOR_TRAINING)
    from peer.errors import need

    need("opacus")
    from peer.script import making_private

    return making_private.make_private(
        model,
        optimizer,
        loader,
        epochs=epochs,
        max_grad_norm=max_grad_norm,
        epsilon=epsilon,
        loss_reduction=loss_reduction,
    )


def all_gather(name: str, value: Any) -> list[Any]:
    """Return a list with the `value` of each starting site. Call it before `join`, at all sites and ranks.

        counts = sum(murmuration.all_gather("counts", torch.bincount(labels, minlength=10)))

    The call waits for the swarm's starting members. Its result is then fixed under `name`, so a restarted script and a
    late site get the same list. All members can read it. Without a daemon, the list has only the local value.

    A value consists of numbers, texts, lists, dictionaries, arrays and tensors, and has at most 16 MB. Tuples return as
    lists, and tensors on the CPU. Raises `MurmurationError` if the sites have different names or shapes of arrays.

    A swarm has at most 100 results, with 128 MB together. A swarm with a secret merge rejects these calls.

    After `init_process_group`, all ranks must make the call together, so keep it out of `main_process_first()`. They
    must pass the same `value`. Without a process group, all ranks must be on the daemon's machine. With Lightning on
    several machines, pool in `setup`.
    """
    check_packages(FOR_TRAINING)
    from peer.script.pooling import values

    return values.all_gather(name, value)


def pooled_mean_std(name: str, x: Any, *, axis: int | tuple[int, ...] = 0) -> tuple[Any, Any]:
    """Return the mean and the standard deviation of each column of `x`, over the samples of all starting sites.

        mean, std = murmuration.pooled_mean_std("inputs", x)
        x = (x - mean) / std

    `x` is a tensor, an array, a data frame or a list. Both results have its type, and the shape of one row. Integers
    give floats. Missing values are ignored, and a constant or empty column has the deviation 1.

    `x` may also be an iterator or a `DataLoader` that yields such batches. `axis` has the axes of the mean, and must
    include 0. Further ones get the length 1, so `axis=(0, 2, 3)` gives a scale for each channel of images.

    The site sends the count, mean and variance of each column. The result is fixed as in `all_gather`.
    The deviation has `ddof=0`. The shards of several ranks are combined, and ranks with the same data count once.
    """
    check_packages(FOR_TRAINING)
    from peer.script.pooling import moments

    return moments.pooled_mean_std(name, x, axis)


def pooled_categories(name: str, values: Iterable[Any]) -> list[Any]:
    """Return the sorted list of the numbers or texts that occur in `values` at any starting site.

        classes = murmuration.pooled_categories("classes", labels)
        y = torch.tensor([classes.index(label) for label in labels])

    The site sends each distinct value, except missing ones. The result is fixed as in `all_gather`. Raises
    `MurmurationError` if it lacks one of `values`, as at a late site with a new class.
    """
    check_packages(FOR_TRAINING)
    from peer.script.pooling import categories

    return categories.pooled_categories(name, values)


def callback(
    *,
    samples: int | None = None,
    evaluate: "Evaluate | None" = None,
    unfreezes: bool | None = None,
    higher_is_better: bool | None = None,
    average: object = None,
    statistics: Literal["shared", "frozen", "local"] = "shared",
    test: "Evaluate | None" = None,
) -> Any:
    """Return a callback that makes the `Trainer` of transformers train in the swarm.

        trainer = transformers.Trainer(model, args, train_dataset=data, callbacks=[murmuration.callback()])
        trainer.train()         # returns with the swarm's final model
        trainer.save_model()

    The arguments are as in `join`. By default, `samples` is the length of the training set. After a restart, the
    optimizer, the schedule and the number of steps continue, unless the script passes `resume_from_checkpoint`.
    The order of the data continues too, but a stream begins again. `train_loss` is the mean since the last start.

    With `load_best_model_at_end`, `train` returns the global model of the round that this site's validation prefers.
    Each new best score then saves a checkpoint, also between two `save_steps`.
    """
    check_packages(FOR_TRAINING)
    from peer.errors import need

    need("transformers")
    from transformers import TrainerCallback

    from murmuration.callbacks import CallbackOptions, TransformersSwarm

    options = CallbackOptions(samples, evaluate, unfreezes, higher_is_better, average, statistics, test)
    return TransformersSwarm.with_base(TrainerCallback, options)


def lightning_callback(
    *,
    samples: int | None = None,
    evaluate: "Evaluate | None" = None,
    unfreezes: bool | None = None,
    higher_is_better: bool | None = None,
    average: object = None,
    statistics: Literal["shared", "frozen", "local"] = "shared",
    test: "Evaluate | None" = None,
) -> Any:
    """Return a callback that makes the `Trainer` of Lightning train in the swarm.

        trainer = lightning.Trainer(max_epochs=10, callbacks=[murmuration.lightning_callback()])
        trainer.fit(module, loader)     # returns with the swarm's final model
        trainer.save_checkpoint("model.ckpt")

    The arguments are as in `join`. By default, `samples` is the length of the training set. After a restart, the
    optimizers, the schedules and the epoch continue, unless the script passes `ckpt_path`. The averages of other
    callbacks, such as WeightAveraging, follow the swarm without `average`.

    The strategy `ddp_spawn` does not work, so use `ddp`.
    """
    check_packages(FOR_TRAINING)
    from murmuration.callbacks import CallbackOptions, LightningSwarm, lightning_base

    options = CallbackOptions(samples, evaluate, unfreezes, higher_is_better, average, statistics, test)
    return LightningSwarm.with_base(lightning_base(), options)


def flower(
    client: object,
    *,
    rounds: int | None = None,
    config: "ClientConfig | None" = None,
    initial_parameters: Sequence[Any] | None = None,
) -> "Arrays":
    """Train with a client of Flower in the swarm of the device that runs this script. Return the final arrays.

        parameters = murmuration.flower(MyClient(), rounds=10)

    `client` has `get_parameters`, `fit` and `evaluate`, as a `NumPyClient` does. Flower itself is not needed. Each
    round calls `fit` once, and then mixes the arrays of the sites by their numbers of examples.

    Training ends after `rounds` rounds, at the setting `rounds.total`, or by `murmuration swarm finish`. `config` is a
    dictionary, or a function of the round that returns one. `fit` and `evaluate` get it, with `server_round` and
    `current_round`, which start at 1. `initial_parameters` replaces the call of `get_parameters`.

    A site that joins late or restarts calls `fit` once more, only to learn its number of examples.
    If the first `fit` fails, the script restarts. A later failure costs one round.

    If the sites draw different random weights, all continue from one site's first result. That needs the default method
    and at least 1,000 such weights, so set a seed otherwise. `murmuration export` names the arrays `array_000`,
    `array_001` and so on, and writes them as float32.
    """
    check_packages(FOR_TRAINING)
    from peer.script.flower.client import run_client

    return run_client(client, rounds, config or {}, initial_parameters)


def simulate(
    scenario: str | Path,
    settings: Mapping[str, Any] | None = None,
    *,
    over: Mapping[str, Sequence[Any]] | None = None,
    seeds: Sequence[int] = (),
    out: str | Path = "runs",
    workers: int = 0,
    progress: bool = True,
) -> "Runs":
    """Run a scenario in virtual time, as `murmuration sim` and `sweep` do; return the runs.

    `scenario` is a file or the name of a bundled scenario. `settings` overrides values by their dotted keys. `over`
    lists several values for a key, and all combinations run. `seeds` defaults to the scenario's seeds.

        runs = murmuration.simulate("demo", {"peers.count": 50}, over={"topology.family.m": [1, 2, 4]}, seeds=[1, 2, 3])
        runs.final()    # a data frame with the end of each run; totals() has every measurement, peers() every peer
        runs.plot()     # accuracy over time, with confidence intervals over the seeds

    Each run writes a folder in `out`, and a run whose folder exists is not repeated. `workers` is the number of
    processes; 0 means one per core. `progress` shows progress bars and a line for each run.
    """
    check_packages(FOR_SIMULATION)
    from netsim.experiments import running

    return running.simulate(scenario, settings or {}, over or {}, seeds, Path(out), workers, progress=progress)


def results(*folders: str | Path) -> "Runs":
    """Read the runs of `sim`, `sweep`, `emulate` or `simulate` from their folders, or from parent folders."""
    check_packages(FOR_SIMULATION)
    from netsim.experiments.running import results_in

    return results_in([Path(folder) for folder in folders])
