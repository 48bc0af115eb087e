"""The samples of each peer: splits, public data sets, and the files of a scenario."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from netsim.scenario.reading import read_scenario, swarm_of, with_settings
from netsim.scenario.scenario_file import SplitSettings
from netsim.virtual.cohorts.base import UserDataset
from netsim.virtual.cohorts.build import shares_of
from netsim.virtual.cohorts.sequential import SequentialCohort
from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from peer.config.editions import Edition
from peer.config.peer_file import DataSettings
from peer.errors import ConfigError
from peer.train.data.splits import split_data
from peer.train.task import tasks
from tests.netsim.clinic import PATIENTS, write_patients
from tests.netsim.conformance.drivers import Setting, Trainers
from tests.train import known_sets
from tests.wording import mentions

NUM_LABELS = 10
LABELS = np.random.RandomState(3).randint(NUM_LABELS, size=600)
GROUPS = np.random.RandomState(4).randint(40, size=600)


def split(of, *, labels=LABELS, seed=1, holds=None, **knobs):
    return shares_of(SplitSettings(**knobs), holds or [True] * of, labels, GROUPS[: len(labels)], seed=seed)


@pytest.mark.parametrize("how", ["iid", "dirichlet", "shards", "groups"])
@given(of=st.integers(1, 25), seed=st.integers(0, 2**53))
@settings(max_examples=15, deadline=None)
def test_every_sample_goes_to_exactly_one_peer(how, of, seed):
    shares = split(of, how=how, seed=seed)
    assert np.array_equal(np.sort(np.concatenate(shares)), np.arange(600))
    assert all(len(share) and np.array_equal(share, np.sort(share)) for share in shares)
    if how != "groups":
        sizes = [len(share) for share in shares]
        assert max(sizes) - min(sizes) <= (1 if how != "shards" else 2)


def test_another_seed_is_another_split_and_the_same_seed_the_same():
    for how in ("iid", "dirichlet", "shards", "groups"):
        one, again, other = (split(8, how=how, seed=seed) for seed in (1, 1, 2**40))
        assert all(map(np.array_equal, one, again, strict=False))
        assert not all(map(np.array_equal, one, other, strict=False))


def test_shards_give_few_labels_and_a_larger_alpha_more():
    def labels_each(**knobs):
        return np.mean([len(np.unique(LABELS[share])) for share in split(20, **knobs)])

    assert labels_each(how="shards", shards_per_peer=2) <= 4  # a piece may lie across the border of two labels
    assert labels_each(how="dirichlet", alpha=0.1) < labels_each(how="dirichlet", alpha=1.0) < labels_each(how="iid")


def test_groups_stay_whole():
    owner = np.empty(600, dtype=int)
    for peer, share in enumerate(split(12, how="groups")):
        owner[share] = peer
    assert all(len(np.unique(owner[group == GROUPS])) == 1 for group in np.unique(GROUPS))


def test_relays_have_nothing_and_the_others_all():
    shares = split(4, holds=[True, False, True, False])
    assert [len(share) for share in shares] == [300, 0, 300, 0]


@pytest.mark.parametrize("how", ["iid", "dirichlet", "shards"])
def test_samples_per_peer_are_kept_of_each_share(how):
    whole = split(10, how=how)
    some = split(10, how=how, samples_per_peer=20)
    for kept, share in zip(some, whole, strict=True):
        assert len(kept) == 20
        assert set(kept) <= set(share)


@pytest.mark.parametrize("how", ["iid", "dirichlet", "shards"])
def test_a_small_set_is_dealt_out_several_times(how):
    shares = split(100, how=how, samples_per_peer=20)  # 2000 samples of 600: four times
    assert {len(share) for share in shares} == {20}
    dealt = np.bincount(np.concatenate(shares), minlength=600)
    assert dealt.max() <= 4
    assert (dealt > 0).mean() > 0.95
    assert all(np.array_equal(share, np.sort(share)) for share in shares)


def test_several_copies_of_groups_go_to_several_peers():
    shares = split(100, how="groups", samples_per_peer=20)
    assert all(len(np.unique(GROUPS[share])) >= 1 for share in shares)
    assert sum(map(len, shares)) > 600


@pytest.mark.parametrize(
    ("of", "knobs", "complaint"),
    [
        (601, {}, "data: 600 samples … 601 peers … set data.samples_per_peer"),
        (20, {"how": "shards", "shards_per_peer": 31}, "data.shards_per_peer: 20 peers … 31 pieces"),
        (41, {"how": "groups"}, 'data.how = "groups": 40 groups … 41 peers'),
    ],
)
def test_a_split_with_empty_peers_is_refused(of, knobs, complaint):
    with pytest.raises(ConfigError) as caught:
        split(of, **knobs)
    assert mentions(str(caught.value), complaint)


def test_nobody_holds_data():
    with pytest.raises(ConfigError, match=r"peers\.classes: nobody holds data"):
        split(2, holds=[False, False])


def test_a_task_without_groups_is_not_split_by_them():
    with pytest.raises(ConfigError, match="this task knows no groups"):
        shares_of(SplitSettings(how="groups"), [True], LABELS, None, seed=1)


SCENARIO = """
name = "writers"
task = { name = "dataset", path = "femnist", person = "user", hidden = 8 }
peers = { count = 4 }
topology = { family = { name = "complete" } }
method = { step = { name = "sgd", lr = 0.05 }, batch_size = 8, local_steps = 2 }
rounds = { total = 3, quorum = 1.0 }
"""


@pytest.fixture
def file(tmp_path):
    pixels, labels = known_sets.images(72, size=8, colours=1)
    rows = (pixels.reshape(72, -1) / 255).tolist()
    said = {f"f{user}": (rows[user::6], labels[user::6].tolist()) for user in range(6)}
    known_sets.write_leaf(tmp_path / "femnist" / "all_data.json", said)
    (tmp_path / "writers.toml").write_text(SCENARIO)
    return tmp_path / "writers.toml"


def test_data_is_split_by_person_unless_the_scenario_says_otherwise(file):
    scenario = read_scenario(file)
    assert scenario.data.how == "groups"
    assert with_settings(scenario, {"peers.count": 3}).data.how == "groups"
    assert with_settings(scenario, {"task.person": ""}).data.how == "iid"
    assert with_settings(scenario, {"data.how": "dirichlet", "task.hidden": 4}).data.how == "dirichlet"
    file.write_text(SCENARIO + 'data = { how = "iid" }\n')
    assert read_scenario(file).data.how == "iid"


def test_each_peer_has_the_samples_of_whole_persons(file):
    scenario = read_scenario(file)
    cohort = World(scenario, 1, lambda world: learning_of(world, 1)).learning._cohort
    whose = tasks.build(scenario.task.name, scenario.task.params).train_groups()
    of_peers = [set(whose[cohort.samples_of(peer)].tolist()) for peer in range(4)]
    assert sorted(map(len, of_peers)) == [1, 1, 2, 2]
    assert set.union(*of_peers) == set(range(6))


def test_convolutions_learn_as_the_daemons_trainers_do(file, tmp_path):
    scenario = with_settings(read_scenario(file), {"data.how": "iid"})
    setting = Setting(scenario, swarm_of(scenario), [1.0] * 4, tmp_path)
    identities = {identity.peer_id: identity.public_key for identity in setting.identities}
    ours, theirs = (
        World(scenario, 1, make, identities=identities)
        for make in (lambda world: learning_of(world, 1), lambda world: Trainers(setting, world))
    )
    assert type(ours.learning._cohort) is SequentialCohort
    for world in (ours, theirs):
        world.play()
    found, expected = ours.learning.models(range(4)), torch.stack([one.learner.x for one in theirs.learning._trainers])
    assert torch.allclose(found, expected, rtol=1e-4, atol=1e-5)
    assert not torch.allclose(found[0], ours.learning._cohort.first_models([""])[0])


@pytest.fixture
def task(tmp_path):
    write_patients(tmp_path)
    rows = (tmp_path / "patients.csv").read_text().splitlines(keepends=True)
    (tmp_path / "sites").mkdir()
    for name, some in [("a", rows[:50]), ("b", rows[50:130]), ("c", rows[130:])]:
        (tmp_path / "sites" / f"{name}.csv").write_text("".join(some))
    return tasks.build("file", {"file": str(tmp_path / "patients.py")})


def rows(samples):
    return torch.stack([values for values, _ in (samples[place] for place in range(len(samples)))])


@pytest.mark.parametrize(
    ("path", "how", "test"),
    [("patients.csv", "shards", ""), ("patients.csv", "dirichlet", "sites/a.csv"), ("sites/*.csv", "groups", "")],
)
def test_a_device_trains_on_the_samples_of_its_peer(task, tmp_path, path, how, test):
    settings = SplitSettings(path=str(tmp_path / path), how=how, test=str(tmp_path / test) if test else "")
    own = UserDataset(task, settings, Edition())
    shares = shares_of(settings, [True] * 3, own.labels(), own.groups, seed=1)
    seen = []
    for share in shares:
        numbers = torch.from_numpy(own.free[share])
        listed = own.listed(numbers)
        file = tmp_path / "samples.txt"
        file.write_text("\n".join(map(str, listed.numbers.tolist())))
        device = split_data(
            task,
            DataSettings(path=listed.path, test=tmp_path / test if test else None, samples=file, holdout=0.1),
            Edition(),
        )
        assert torch.equal(rows(device.train), rows(own.of(numbers).train))
        assert len(device.held_out) > 0
        seen += numbers.tolist()
    assert sorted(seen) == own.free.tolist()
    whole, _ = own.tensors()
    assert len(whole.targets) == 240
    assert len(own.free) == 240 if test else len(own.free) + own.num_tests == 240


def test_a_batch_from_one_file_is_read_at_once(tmp_path):
    for name, word in (("a", "rain"), ("b", "snow")):
        (tmp_path / f"{name}.csv").write_text("x,y\n" + "".join(f"{n}.5,{word}\n" for n in range(4)))
    table = tasks.build("table", {"target": "y", "classes": ["rain", "snow"], "numbers": ["x"]})
    own = UserDataset(table, SplitSettings(path=str(tmp_path / "*.csv"), how="groups", holdout=0.25), Edition())
    samples = own.of(torch.arange(8)).train
    mixed, one = samples.__getitems__([0, 5]), samples.__getitems__([7, 5])
    assert isinstance(mixed, list)
    assert not isinstance(one, list)
    assert torch.equal(table.collate(one)[1], table.collate([samples[7], samples[5]])[1])


def test_a_daemon_reads_one_file(task, tmp_path):
    own = UserDataset(task, SplitSettings(path=str(tmp_path / "sites"), how="groups"), Edition())
    assert np.unique(own.groups).tolist() == [0, 1, 2]
    assert own.listed(torch.empty(0, dtype=torch.int64)).numbers.tolist() == []
    with pytest.raises(ConfigError, match=r"peers\.count: .*data\.path: write 3"):
        own.listed(torch.from_numpy(own.free))


def test_what_cannot_be_dealt_out_or_measured_is_refused(task, tmp_path):
    with pytest.raises(ConfigError, match=r"nothing is left"):
        UserDataset(task, SplitSettings(path=str(tmp_path / "patients.csv"), holdout=0.0), Edition())
    stream = "\ndef data(path):\n    return type('Rows', (torch.utils.data.IterableDataset,), {'__iter__': iter})()\n"
    (tmp_path / "stream.py").write_text(PATIENTS + stream)
    with pytest.raises(ConfigError, match=r"returns a stream"):
        UserDataset(
            tasks.build("file", {"file": str(tmp_path / "stream.py")}), SplitSettings(path=str(tmp_path)), Edition()
        )
