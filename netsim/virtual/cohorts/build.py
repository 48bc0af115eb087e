"""Builds the cohort of a scenario: loads the task, splits the data among the peers, and picks the implementation."""

import io
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, redirect_stderr
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from aggregation.algorithms import registry as algorithms
from aggregation.attacks.base import Attack
from aggregation.codecs.exact_tensors import with_exact_tensors
from aggregation.param_space import ParamSpace
from aggregation.seeding import derived_seed
from aggregation.selectors import registry as selectors
from aggregation.stages.reach import RoundLength
from netsim.scenario.data_by_node import files_by_name, partition_of, samples_of_sites
from netsim.scenario.reading import warn_once
from netsim.scenario.scenario_file import ONE_PLACE, MeasureSettings, Scenario, SplitSettings
from netsim.virtual.cohorts.base import Cohort, Poison, StackedCohort, UserDataset, validation_samples
from netsim.virtual.cohorts.classes import classes_of
from netsim.virtual.cohorts.measuring import affordable_measure
from netsim.virtual.cohorts.sequential import Personal, SequentialCohort
from netsim.virtual.cohorts.user_metrics import Functions, UserMetrics, functions_in
from netsim.virtual.population import Population
from netsim.virtual.stacked.model import PairTask, StackedModel, can_measure
from netsim.virtual.stacked.perceptron import can_stack, is_stacking_faster, stacked_model
from peer.config.editions import edition_of
from peer.config.peer_file import DataSettings, TrainSettings
from peer.errors import ConfigError
from peer.status.site_figures import loss_of
from peer.tasks.public_sets import DatasetTask
from peer.train.client.settings import TrainConfig
from peer.train.data.partition import Indices, Labels, groups_split, public_numbers, shards_split, split
from peer.train.data.seeding import all_seeded
from peer.train.hardware.devices import choose_device
from peer.train.local_task import LocalTask
from peer.train.models.personal import SETTING, PersonalLayers
from peer.train.oracles.base import (
    GradientOracle,
    ModelOracle,
    PublicSamples,
    Scores,
    labels_in,
    scores_on,
    scores_on_file,
    shares_of_labels,
)
from peer.train.oracles.batch_norm import averaged_layers
from peer.train.oracles.local import LocalOracle, evaluated_at_once
from peer.train.task import Data, Task, tasks
from peer.train.trainer.attacker import changes_labels, relabelling
from peer.train.trainer.prototypes import ClassSums

NOTHING: Indices = np.empty(0, dtype=np.int64)
STREAMED = 1000  # test samples that are read from a stream, unless the scenario sets a number


def shares_of(
    settings: SplitSettings, holds_data: Sequence[bool], labels: Labels, groups: Labels | None, *, seed: int
) -> list[Indices]:
    """Return the sorted sample numbers of each peer; an empty array for peers without data.

    If the set is too small for `samples_per_peer`, it is used several times. Raises `ConfigError` if a peer that should
    have data gets none.
    """
    holders = [peer for peer, holds in enumerate(holds_data) if holds]
    if not holders:
        raise ConfigError("peers.classes: nobody holds data")
    size = settings.samples_per_peer
    copies = max(1, -(-len(holders) * size // len(labels))) if size else 1
    if len(labels) * copies < len(holders):
        raise ConfigError(
            f"data: {len(labels)} samples cannot be split among {len(holders)} peers that hold data; "
            "set data.samples_per_peer to deal them out several times"
        )
    parts = _split(settings, np.tile(labels, copies), groups, len(holders), copies, seed)
    shares = [NOTHING] * len(holds_data)
    for peer, part in zip(holders, parts, strict=True):
        part = _at_most(size, part % len(labels), peer, seed)
        if not len(part):
            raise ConfigError(f"data: peer {peer} gets no sample; use another split, fewer peers or another seed")
        shares[peer] = part
    return shares


def _at_most(size: int, share: Indices, peer: int, seed: int) -> Indices:
    """Return `size` random samples of a peer's share, sorted. 0 keeps all."""
    if 0 < size < len(share):
        random = np.random.RandomState([seed & 0xFFFFFFFF, seed >> 32, peer])
        share = share[random.permutation(len(share))[:size]]
    return np.sort(share)


def _split(
    settings: SplitSettings, labels: Labels, groups: Labels | None, of: int, copies: int, seed: int
) -> list[Indices]:
    if settings.how == "shards":
        if of * settings.shards_per_peer > len(labels):
            raise ConfigError(
                f"data.shards_per_peer: {of} peers with {settings.shards_per_peer} pieces each are more pieces than "
                f"there are samples ({len(labels)})"
            )
        return shards_split(labels, of, settings.shards_per_peer, seed)
    if settings.how == "groups":
        if groups is None:
            raise ConfigError('data.how = "groups": this task knows no groups of samples')
        if len(np.unique(groups)) * copies < of:
            raise ConfigError(f'data.how = "groups": {len(np.unique(groups))} groups cannot be split among {of} peers')
        return groups_split(np.concatenate([groups + copy * (groups.max() + 1) for copy in range(copies)]), of, seed)
    return split(labels, of, how=settings.how, alpha=settings.alpha, seed=seed)


def _of_free(assigned: Sequence[Indices], free: Indices, holds_data: Sequence[bool]) -> list[Indices]:
    """Return the places in `free` of each peer's samples. Held-out and public samples are left out."""
    found = [
        np.searchsorted(free, numbers[np.isin(numbers, free)]) if holds else NOTHING
        for numbers, holds in zip(assigned, holds_data, strict=True)
    ]
    if not any(map(len, found)):
        raise ConfigError("data: no peer gets a training sample")
    return found


def _owners(scenario: Scenario, population: Population, labels: Labels | None) -> dict[int, list[int]]:
    """Return the peers that alone hold a label, by label."""
    owners: dict[int, list[int]] = {}
    for number, one in enumerate(scenario.peers.classes):
        where = f"peers.classes[{number}].labels"
        peers = [peer for peer, group in enumerate(population.groups) if group == one.name]
        for label in dict.fromkeys(one.labels):
            if labels is None:
                raise ConfigError(f"{where}: the samples of this task have no labels")
            if label not in labels:
                raise ConfigError(f"{where}: no sample has {label}; labels are {labels.min()} to {labels.max()}")
            if not peers:
                raise ConfigError(f"{where}: the class has no peer that could hold them")
            owners.setdefault(label, []).extend(peers)
    return owners


def _with_owners(
    owners: Mapping[int, Sequence[int]],
    settings: SplitSettings,
    holds_data: Sequence[bool],
    labels: Labels,
    groups: Labels | None,
    *,
    seed: int,
) -> list[Indices]:
    """Deal the samples of each label in `owners` evenly to its peers, and split the other samples among all."""
    rest = np.flatnonzero(~np.isin(labels, list(owners)))
    shares = [NOTHING] * len(holds_data)
    if len(rest):
        found = shares_of(settings, holds_data, labels[rest], None if groups is None else groups[rest], seed=seed)
        shares = [rest[share] for share in found]
    random = np.random.RandomState([seed & 0xFFFFFFFF, seed >> 32])
    for label, peers in sorted(owners.items()):
        samples = random.permutation(np.flatnonzero(labels == label))
        for place, peer in enumerate(peers):
            shares[peer] = np.sort(np.concatenate([shares[peer], samples[place :: len(peers)]]))
    return shares


def cohort_of(
    scenario: Scenario,
    population: Population,
    *,
    seed: int,
    swarm: bytes,
    threads: int = 1,
    attack: Attack | None = None,
) -> Cohort:
    """Load the scenario's task and split its data. Raises `ConfigError` if that is impossible."""
    builder = _CohortBuilder(scenario, population, seed, swarm, threads, attack)
    task = tasks.build(scenario.task.name, scenario.task.params)
    cohort = builder.of_files(task) if isinstance(task, LocalTask) else builder.of_public_set(task)
    if scenario.method.first_weights == "own":
        [common] = cohort.first_models([""])
        cohort.own_first_model = partial(builder.own_first_model, task, cohort.space, common)
    return cohort


@dataclass(frozen=True)
class _CohortBuilder:
    """The arguments that public data sets and local files both need."""

    scenario: Scenario
    population: Population
    seed: int
    swarm: bytes
    threads: int
    attack: Attack | None

    def of_public_set(self, task: Task) -> Cohort:
        """Split the task's public data set."""
        with self._seeded("data"):
            train, test = task.train_data(), task.test_data()
        groups, public_size = getattr(task, "train_groups", lambda: None)(), self._public_size
        has_labels = train.targets.ndim == 1 and not train.targets.is_floating_point()
        if not has_labels and (public_size or self.scenario.data.how in ("dirichlet", "shards")):
            raise ConfigError("task: its targets are not labels [N], which this split or algorithm needs")
        public = public_numbers(len(train.targets), public_size[0] if public_size else 0)
        free = np.setdiff1d(np.arange(len(train.targets)), public)
        if self.scenario.data.validation:
            validated = validation_samples(free)
            free = np.setdiff1d(free, validated)
            test = Data(train.inputs[validated], train.targets[validated])
        partition = partition_of(self.scenario)
        assigned = None if partition is None else partition.samples(len(train.targets), {})
        if sites := self.scenario.peers.sites:
            assigned = samples_of_sites(sites, {}, free, self.seed)
        groups = None if groups is None else np.asarray(groups)[free]
        labels = train.targets.numpy() if has_labels else None
        shares, counts = self._shares(free, None if labels is None else labels[free], groups, assigned)
        model, space = self._model_of(task)
        measure = affordable_measure(self.scenario, list(map(len, shares)), len(test.targets), space.width)
        if (chosen := self._tested(len(test.targets), measure)) is not None:
            test = Data(test.inputs[chosen], test.targets[chosen])
        cohort = self._of_tensors(task, train, test, shares, model, space)
        cohort.measure = measure
        cohort.poison = self._poison(labels)
        if self.scenario.measures_classes and has_labels and cohort.classifies():
            cohort.classes = classes_of(test.targets.numpy())
        of_task: Functions = getattr(task, "further_metrics", dict)()
        if functions := {**of_task, **functions_in(measure.metrics, model)}:
            cohort.user_metrics = UserMetrics(functions, model, space, (test.inputs, test.targets))
        cohort.label_counts = counts
        if public_size is not None:
            scores = scores_on(train.inputs[public].to(_device_of(model)))
            cohort.public_of = _public_of(
                model, space, scores, public_size[1], lambda peer: train.targets[shares[peer]]
            )

        def oracle_of(peer: int) -> GradientOracle:
            own = Data(*(part[shares[peer]].to(_device_of(model)) for part in train))
            return ModelOracle(model, space, task, own, _ignore)

        cohort.sums_of = self._sums_of(model, space, oracle_of)
        return cohort

    def _poison(self, labels: Labels | None) -> Poison | None:
        """Return the attack on labels, if there is one. `labels` are those of the whole training set."""
        if self.attack is None or not changes_labels(self.attack):
            return None
        if labels is None:
            raise ConfigError("attack.attack: it changes labels, but this task has not one label for each sample")
        return Poison(frozenset(self.population.attackers), relabelling(self.attack, labels))

    def _of_tensors(
        self, task: Task, train: Data, test: Data, shares: list[Tensor], model: nn.Module, space: ParamSpace
    ) -> Cohort:
        each_round = self._pass(None)
        personal = self._personal(model, space)
        if personal is None and (stacked := _stacked(task, model, space, train)) is not None:
            return StackedCohort(stacked, train, test, space.flatten(model), shares, each_round, threads=self.threads)
        config = self._trainer_config(len(test.targets))
        device = choose_device(self.scenario.world.device)
        model.to(device)
        train, test = (Data(data.inputs.to(device), data.targets.to(device)) for data in (train, test))

        def oracle_of(share: Tensor) -> GradientOracle:
            own = Data(train.inputs[share], train.targets[share])
            return ModelOracle(model, space, task, own, _ignore, test=test, config=config)

        return SequentialCohort(model, space, oracle_of, shares, each_round, processes=self.threads, personal=personal)

    @property
    def _public_size(self) -> tuple[int, int] | None:
        """The numbers of public samples and classes that the algorithm needs, if any."""
        algorithm = self.scenario.method.algorithm
        return algorithms.build(algorithm.name, algorithm.params).public

    def _sums_of(
        self, model: nn.Module, space: ParamSpace, oracle_of: Callable[[int], GradientOracle]
    ) -> Callable[[int], ClassSums] | None:
        """Return a function that gives a peer's embedding sums, if the algorithm needs them."""
        algorithm = self.scenario.method.algorithm
        if not algorithms.build(algorithm.name, algorithm.params).embeds:
            return None
        return cache(lambda peer: ClassSums(model, space, oracle_of(peer)))

    def of_files(self, task: LocalTask) -> Cohort:
        """Split the data set in `data.path`."""
        data, partition = self.scenario.data, partition_of(self.scenario)
        is_by_file = partition is not None and partition.names_files
        sites = self.scenario.peers.sites
        with self._seeded("data"), _each_note_once() if sites else nullcontext():
            own = UserDataset(task, data, edition_of(self.scenario.method), is_by_file=is_by_file, sites=sites)
        model, space = self._model_of(task)
        for warning in own.recognise(model):
            warn_once(warning)
        is_by_label = data.how in ("dirichlet", "shards") or any(one.labels for one in self.scenario.peers.classes)
        is_by_label |= self.scenario.topology.sampler.name == "affinity" or self.scenario.measures_classes
        labels = own.labels() if is_by_label else None
        assigned: list[Indices] | None
        if sites:
            in_files = {site.path: own.free_in(site.path) for site in sites}
            assigned = samples_of_sites(sites, in_files, own.free_in(data.path), self.seed)
        elif partition is None:
            assigned = files_by_name(self.scenario, own.files, self.population.holds_data)
        else:
            assigned = partition.samples(len(own), own.files)
        shares, counts = self._shares(own.free, labels, own.groups, assigned)
        measure = affordable_measure(self.scenario, list(map(len, shares)), own.num_tests, space.width)
        if (chosen := self._tested(own.num_tests, measure)) is not None:
            own.keep_tests(chosen)
        cohort = self._of_own_set(own, shares, task, model, space)
        cohort.measure = measure
        cohort.label_counts = counts
        cohort.poison = self._poison(labels)
        if self.scenario.measures_classes and labels is not None and cohort.classifies():
            cohort.classes = classes_of(own.test_labels())
        if (public_size := self._public_size) is not None:
            scores = scores_on_file(task, public_size[0], _device_of(model))
            cohort.public_of = _public_of(
                model,
                space,
                scores,
                public_size[1],
                lambda peer: labels_in(task, own.of(cohort.samples_of(peer)).train),
            )

        def oracle_of(peer: int) -> GradientOracle:
            sets = own.of(cohort.samples_of(peer))
            return LocalOracle(model, space, task, sets, None, self._trainer_config(1), _device_of(model), _ignore)

        cohort.sums_of = self._sums_of(model, space, oracle_of)
        cohort.own_set = own
        cohort.site_loss = self._site_loss(cohort, own, shares, task, model, space)
        if measure.metrics:
            batch = own.test_batch(measure.test_samples or STREAMED)
            cohort.user_metrics = UserMetrics(functions_in(measure.metrics, model), model, space, batch)
        return cohort

    def _site_loss(
        self,
        cohort: Cohort,
        own: UserDataset,
        shares: list[Tensor],
        task: LocalTask,
        model: nn.Module,
        space: ParamSpace,
    ) -> Callable[[int, Tensor], float | None]:
        config = self._trainer_config(DataSettings().measured)

        @cache
        def oracle_of(peer: int) -> LocalOracle:
            sets = own.with_held_out(shares[peer])
            return LocalOracle(model, space, task, sets, None, config, _device_of(model), _ignore)

        def loss(peer: int, x_D: Tensor) -> float | None:
            cohort.take_turn(peer)
            measured = oracle_of(peer).on_all_held_out(x_D)
            return None if measured is None else loss_of(measured)

        return loss

    def _of_own_set(
        self, own: UserDataset, shares: list[Tensor], task: LocalTask, model: nn.Module, space: ParamSpace
    ) -> Cohort:
        each_round = self._pass(own.batch_size)
        # Peers that measure with running statistics of their local data cannot be stacked.
        personal = self._personal(model, space)
        tensors = None if personal or averaged_layers(model, space) else own.tensors()
        if tensors is not None:
            train, test = tensors
            at_once = evaluated_at_once(task, model, train, each_round.batch_size)
            if (stacked := _stacked(PairTask(task, at_once), model, space, train)) is not None:
                first = space.flatten(model)
                return StackedCohort(stacked, train, test, first, shares, each_round, threads=self.threads)
        config = self._trainer_config(own.num_tests or self.scenario.measure.test_samples or STREAMED)
        device = choose_device(self.scenario.world.device)
        model.to(device)

        def oracle_of(share: Tensor) -> GradientOracle:
            return LocalOracle(model, space, task, own.of(share), own.test, config, device, _ignore)

        lasting = cache(oracle_of) if task.evaluated_at_once else oracle_of  # those oracles keep batches and statistics
        return SequentialCohort(model, space, lasting, shares, each_round, processes=self.threads, personal=personal)

    def _personal(self, model: nn.Module, space: ParamSpace) -> Personal | None:
        method = self.scenario.method
        layers = PersonalLayers(model, space, method.selector)
        if layers.frozen:
            warn_once(f"{layers.warning} Set {SETTING} = true to train them.")
        return Personal(layers, method.step) if layers.trained else None

    def own_first_model(self, task: Task | LocalTask, space: ParamSpace, common: Tensor, name: str) -> Tensor:
        """Return the `common` initial model [D] with its trained weights drawn again for the peer `name`."""
        first = common.clone()
        with self._seeded("model", name):
            space.take_trained_(first, _new_model(task))
        return first

    def _model_of(self, task: Task | LocalTask) -> tuple[nn.Module, ParamSpace]:
        with self._seeded("model"):
            model = _new_model(task)
        method = self.scenario.method
        space = selectors.build(method.selector.name, method.selector.params).space(model)
        return model, with_exact_tensors(space) if method.exact_tensors else space

    def _shares(
        self, free: Indices, labels: Labels | None, groups: Labels | None, assigned: list[Indices] | None
    ) -> tuple[list[Tensor], list[dict[int, int]]]:
        """Return each peer's sample numbers, and its count of each label. `labels` and `groups` are those of `free`.

        `assigned` has the samples that the user has given to each peer by name.
        """
        settings, holds_data = self.scenario.data, self.population.holds_data
        if assigned is not None:
            whole = enumerate(_of_free(assigned, free, holds_data))
            found = [_at_most(settings.samples_per_peer, share, peer, self.seed) for peer, share in whole]
        elif owners := _owners(self.scenario, self.population, labels):
            assert labels is not None
            found = _with_owners(owners, settings, holds_data, labels, groups, seed=self.seed)
        else:
            found = shares_of(settings, holds_data, free * 0 if labels is None else labels, groups, seed=self.seed)
        if self.scenario.variant == ONE_PLACE:
            found = [np.sort(np.concatenate(found)), *[NOTHING] * (len(found) - 1)]
        counts = [] if labels is None else [dict(sorted(Counter(labels[share].tolist()).items())) for share in found]
        return [torch.from_numpy(free[share]) for share in found], counts

    def _tested(self, count: int, measure: MeasureSettings) -> Tensor | None:
        """Return a fixed random choice among `count` test samples, or None for all."""
        wanted = measure.test_samples
        if not 0 < wanted < count:
            return None
        generator = torch.Generator().manual_seed(derived_seed(self.seed, self.swarm, "", 0, "test samples"))
        return torch.randperm(count, generator=generator)[:wanted].sort().values

    def _pass(self, batch_size: int | None) -> RoundLength:
        method = self.scenario.method
        num_pooled = sum(self.population.holds_data) if self.scenario.variant == ONE_PLACE else 1
        return RoundLength(batch_size or method.batch_size, method.local_epochs, num_pooled * method.local_steps)

    def _trainer_config(self, num_tests: int) -> TrainConfig:
        """Return the configuration of the trainer's oracles."""
        method = self.scenario.method
        return TrainConfig(
            swarm=self.swarm,
            seed=self.seed,
            node="",
            task=self.scenario.task,
            data=DataSettings(measured=num_tests),
            local_epochs=method.local_epochs,
            local_steps=self._pass(None).steps,
            batch_size=method.batch_size,
            train=TrainSettings(precision="float32"),
            folder=Path(),
        )

    def _seeded(self, purpose: str, name: str = "") -> AbstractContextManager[None]:
        """Seed the global generators, and torch's as the trainer does: for the peer `name`, or alike for all."""
        return all_seeded(derived_seed(self.seed, self.swarm, name, 0, purpose))


@contextmanager
def _each_note_once() -> Iterator[None]:
    """Print the notes about the sites' files only in a worker's first run."""
    notes = io.StringIO()
    try:
        with redirect_stderr(notes):
            yield
    finally:
        for line in notes.getvalue().splitlines():
            warn_once(line)


def _new_model(task: Task | LocalTask) -> nn.Module:
    return task.initial_model() if isinstance(task, LocalTask) else task.model()


def _device_of(model: nn.Module) -> torch.device:
    return next(model.parameters()).device


def _public_of(
    model: nn.Module, space: ParamSpace, scores: Scores, classes: int, labels_of: Callable[[int], Tensor]
) -> Callable[[int], PublicSamples]:
    """Return a function that gives a peer's outputs on the public samples, with its label frequencies."""
    return cache(lambda peer: PublicSamples(model, space, scores, shares_of_labels(labels_of(peer), classes)))


def _stacked(task: Task | PairTask, model: nn.Module, space: ParamSpace, data: Data) -> StackedModel | None:
    """Return the stacked model, or None if the peers must be computed one by one."""
    stacked = stacked_model(task, model, space)
    # Other models are always stacked, so that their results stay the same to the bit.
    has_choice = stacked.moves or isinstance(task, PairTask | DatasetTask)
    if (has_choice and not is_stacking_faster(stacked, model)) or not can_stack(task, stacked, model, data):
        return None
    is_measured = not isinstance(task, PairTask) or can_measure(stacked, space.flatten(model), data)
    return stacked if is_measured else None


def _ignore(*_: object) -> None:
    pass
