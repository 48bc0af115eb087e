"""Settings that founders change while the swarm runs: all who have read the same go by the same."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peer.admission.service import AdmissionService
from peer.admission.settings import KEPT_REVISIONS, RoundPace, check_unchanged, median_round, save_file_copy
from peer.admission.statements import announce_revision, statements_in
from peer.config.changes import changed, effective_settings
from peer.config.declarations import settings_by_path
from peer.config.swarm_file import SwarmFile, example_swarm, swarm_id
from peer.core.admission.revisions import MAX_SETTINGS, DatedRevision, Revision
from peer.errors import ConfigError
from peer.state.schema import read

from .house import FOUNDER, House, person

ANN, BOB = person("ann"), person("bob")
ALONE = RoundPace(0, 1.0, counts_rounds=False)
LR = "method.step.lr"


def lr(desk: AdmissionService) -> Any:
    return desk.settings.coming().method.step.params["lr"]


async def house_of_two_founders() -> House:
    house = House()
    desk = house.moves_in(FOUNDER)
    for guest in (ANN, BOB):
        house.moves_in(guest, chain_in(house, guest))
    house.table.everybody_reads()
    assert await desk.promote(ANN.peer_id)
    house.table.everybody_reads()
    return house


def chain_in(house: House, guest: Any) -> Any:
    return house.table.desks[FOUNDER.public_key]._join_handler.grant(guest.public_key, 1, may_invite=False)


CHANGES = st.tuples(
    st.sampled_from([FOUNDER, ANN]),
    st.sampled_from([{LR: 0.02}, {LR: 0.5}, {"method.step": {"name": "adam"}}, {"rounds.interval_s": 2.0}, {}]),
    st.booleans(),
)


@settings(max_examples=20)
@given(changes=st.lists(CHANGES, max_size=12), parted=st.integers(0, 12), rounds=st.integers(0, 400))
async def test_two_founders_and_a_partition_never_divide_the_swarm(
    changes: list[tuple[Any, dict[str, Any], bool]], parted: int, rounds: int
) -> None:
    house = await house_of_two_founders()
    desks = list(house.table.desks.values())
    for number, (founder, wanted, is_shared) in enumerate(changes):
        if number == parted:
            house.table.halves = {ANN.public_key: 1}
        pace = RoundPace(number * 20, 1.0, counts_rounds=is_shared)
        desk = house.table.desks[founder.public_key]
        try:
            await (desk.settings.set(wanted, pace) if wanted else desk.settings.undo(pace))
        except ConfigError:  # it has this value, or there is nothing to take back
            continue
    house.table.halves = {}
    house.table.everybody_reads()
    for desk in desks:
        desk.settings.look(rounds)
    first, *others = [(desk.settings.present, desk.settings.coming()) for desk in desks]
    assert all(other == first for other in others)


async def test_a_change_holds_from_its_round_on_and_can_be_taken_back() -> None:
    house = await house_of_two_founders()
    desk, other = (house.table.desks[one.public_key] for one in (FOUNDER, BOB))
    written = await desk.settings.set({LR: 0.02}, RoundPace(1000, 3.0, counts_rounds=True))
    assert written.revision.from_round == 1032, "who is there hears of it within 90 s"
    resting = RoundPace(1000, 600.0, counts_rounds=True, pause_s=599.0)
    assert (await desk.settings.set({"rounds.quorum": 0.5}, resting)).revision.from_round == 0, "between two rounds"
    house.table.everybody_reads()
    assert other.settings.look(1031)
    assert other.settings.look(1032)
    assert other.settings.present.method.step.params == {"lr": 0.02}
    assert swarm_id(other.settings.genesis) == swarm_id(house.swarm)

    await house.table.desks[ANN.public_key].settings.set({"method.step": {"name": "adam"}}, ALONE)
    house.table.everybody_reads()
    await desk.settings.undo(ALONE)
    assert lr(desk) == 0.02, "the newest one goes first, whoever made it"
    await desk.settings.undo(ALONE)
    assert desk.settings.coming().rounds.quorum == 0.75
    await desk.settings.undo(ALONE)
    assert lr(desk) == 0.1
    with pytest.raises(ConfigError, match="nothing has been changed"):
        await desk.settings.undo(ALONE)
    assert [holds for _, holds in desk.settings.history()] == [False] * 3


async def test_settings_that_stop_the_trainer_can_be_taken_back() -> None:
    """No round ends any more, so none would ever be reached from which on the remedy holds."""
    house = await house_of_two_founders()
    settings = house.table.desks[FOUNDER.public_key].settings
    await settings.set({"method.batch_size": 1_000_000}, ALONE)
    assert settings.look(7)
    await settings.undo(RoundPace(7, 1.0, counts_rounds=True))
    assert not settings.look(7)
    assert settings.look(7, is_stuck=True)
    assert not settings.look(8), "and it stays so when rounds end again"
    assert settings.present == house.swarm


async def test_a_change_that_would_begin_after_the_last_round_begins_at_once() -> None:
    house = await house_of_two_founders()
    settings = house.table.desks[FOUNDER.public_key].settings
    await settings.set({"rounds.total": 100}, ALONE)
    assert settings.look(7)
    near_the_end = RoundPace(20, 1.0, counts_rounds=True)
    assert (await settings.set({"rounds.total": 300}, near_the_end)).revision.from_round == 0
    assert (await settings.set({LR: 0.02}, near_the_end)).revision.from_round == 112, "there are more rounds now"


async def test_a_change_that_is_taken_back_before_it_begins_never_holds() -> None:
    house = await house_of_two_founders()
    settings = house.table.desks[FOUNDER.public_key].settings
    bad = await settings.set({"method.batch_size": 1_000_000}, RoundPace(7, 1.0, counts_rounds=True))
    await settings.undo(RoundPace(50, 1.0, counts_rounds=True))
    assert not settings.look(bad.revision.from_round)


@pytest.mark.parametrize(
    ("who", "changes", "line"),
    [
        (BOB, {LR: 0.02}, "only founders can change settings"),
        (FOUNDER, {"method.codec": {"name": "block-quant"}}, "method.codec cannot change"),
        (FOUNDER, {"membership.admission": "open"}, "murmuration swarm new NEW_DIR --from"),
        (FOUNDER, {"task.classes": ["a", "b"]}, "--from DIR --add-class CLASS"),
        (FOUNDER, {"limits.model_max_bytes": 2000}, "limits.model_max_bytes cannot change"),
        (FOUNDER, {"topology": {"name": "file", "path": "graph.txt"}}, r"other members.*graph file"),
        (FOUNDER, {"method.stepp.lr": 1}, "did you mean method.step"),
        (FOUNDER, {"method.lr": 1}, "did you mean method.step.lr?"),
        (FOUNDER, {"method.batch_size": 0}, r"whole number.* from 1"),
        (FOUNDER, {LR: -1}, "method.step"),
        (FOUNDER, {"method.mixer": {"name": "krumm"}}, "did you mean 'krum'"),
        (FOUNDER, {LR: 0.1}, "already have these values"),
        (FOUNDER, dict.fromkeys([f"method.step.{n}" for n in range(17)], 1), "has no parameter"),
    ],
)
async def test_refusals(who: Any, changes: dict[str, Any], line: str) -> None:
    house = await house_of_two_founders()
    with pytest.raises(ConfigError, match=line):
        await house.table.desks[who.public_key].settings.set(changes, ALONE)
    assert house.table.desks[FOUNDER.public_key].settings.coming() == house.swarm


async def test_a_founder_that_is_dismissed_leaves_the_settings_as_they_are() -> None:
    house = await house_of_two_founders()
    desk, ann = (house.table.desks[one.public_key] for one in (FOUNDER, ANN))
    await ann.settings.set({LR: 0.02}, ALONE)
    house.table.everybody_reads()
    await desk.demote(ANN.peer_id)
    house.table.everybody_reads()
    assert {lr(each) for each in house.table.desks.values()} == {0.02}
    with pytest.raises(ConfigError, match="only founders"):
        await ann.settings.set({LR: 0.5}, ALONE)


async def test_a_founder_that_has_changed_very_much_can_be_dismissed_all_the_same() -> None:
    house = await house_of_two_founders()
    desk, ann = (house.table.desks[one.public_key] for one in (FOUNDER, ANN))
    values: dict[str, Any] = {LR: 0.02, "limits.norm_cap_factor": 5.0, "rounds.quorum": 0.5}
    values |= {f"method.{name}": 17 for name in ("local_epochs", "local_steps", "batch_size")}
    values |= {f"rounds.{name}": 17 for name in ("total", "start_members", "interval_s", "patience", "rest_max_s")}
    values |= {f"rounds.{name}": 17 for name in ("deadline_s", "max_age_rounds")}
    values |= {"membership.probe_interval_s": 9.0, "membership.probe_timeout_s": 4.0, "topology": {"name": "ring"}}
    values |= {f"membership.{name}": 7 for name in ("indirect_probes", "suspicion_mult")}
    for path, value in values.items():
        await ann.settings.set({path: value}, ALONE)
    house.table.everybody_reads()
    before = desk.settings.coming()
    assert len(values) > MAX_SETTINGS
    await desk.demote(ANN.peer_id)
    house.table.everybody_reads()
    assert desk.policy.founders == (FOUNDER.peer_id,)
    assert desk.settings.coming() == before


async def test_changes_that_nobody_needs_make_room() -> None:
    house = await house_of_two_founders()
    desk = house.table.desks[FOUNDER.public_key]
    await desk.settings.set({"rounds.quorum": 0.5}, ALONE)
    for number in range(KEPT_REVISIONS + 10):
        await desk.settings.set({LR: 0.001 * (number + 1)}, ALONE)
    before = desk.settings.coming()
    await desk.tidy()
    desk.read()
    assert len(desk.revisions()) == KEPT_REVISIONS + 2, "and what held when the first of them was written"
    assert desk.settings.coming() == before


async def test_the_first_released_version_passes_changes_on() -> None:
    """It refuses an entry with a map or a key that it does not know, but for keys under `admitted`."""
    house = await house_of_two_founders()
    desk = house.table.desks[FOUNDER.public_key]
    await desk.settings.set({LR: 0.02}, ALONE)
    entries = house.table.documents[FOUNDER.public_key]
    ((root, key), text) = next(item for item in entries.items() if item[0][1].startswith("revision/"))
    assert (root, text) == ("admitted", '"{\\"set\\":{\\"method.step.lr\\":0.02}}"')
    assert isinstance(read(root, key, text), str), "a text of at most 2,048 characters: what it takes for old uses"
    assert list(statements_in(entries).revisions.values()) == [Revision({LR: 0.02})]


def test_what_nests_too_deep_and_a_second_key_for_one_time_say_nothing() -> None:
    def entry(value: str) -> str:
        return msgspec.json.encode('{"set":{"method.step.lr":' + value + "}}").decode()

    deep = entry("[" * 500 + "]" * 500)
    assert isinstance(read("admitted", "revision/1", deep), str), "documents may hold it"
    said = statements_in(
        {
            ("admitted", "revision/1"): deep,
            ("admitted", "revision/2"): entry("0.02"),
            ("admitted", "revision/2 "): entry("0.5"),
        }
    )
    assert said.revisions == {2: Revision({LR: 0.02})}


def test_changes_that_would_end_every_daemon_do_not_hold() -> None:
    swarm = example_swarm()
    for change in ({"limits.model_max_bytes": 2000}, {"topology": {"name": "file", "path": "graph.txt"}}):
        assert effective_settings(swarm, [DatedRevision(1, FOUNDER.peer_id, Revision(change))], 0) == swarm


ANYTHING = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=3),
    lambda inner: st.dictionaries(st.sampled_from(["name", "params", "lr", ""]), inner, max_size=3),
    max_leaves=4,
)
PATHS = st.sampled_from([path for path, one in settings_by_path(SwarmFile).items() if one.change != "never"])
ANYWHERE = st.tuples(PATHS, st.sampled_from(["", ".", ".lr", "..a", ".total"]))


@settings(max_examples=25)
@given(sets=st.lists(st.dictionaries(ANYWHERE.map("".join), ANYTHING, min_size=1, max_size=2), max_size=2))
def test_a_founder_of_another_version_can_write_anything(sets: list[dict[str, Any]]) -> None:
    revisions = [DatedRevision(at, FOUNDER.peer_id, Revision(changes)) for at, changes in enumerate(sets)]
    assert effective_settings(example_swarm(), revisions, 0).name == example_swarm().name


@pytest.mark.parametrize("changes", [{"a": "x" * 2000}, dict.fromkeys(map(str, range(17)), 1)])
def test_what_others_could_not_read_is_not_written(changes: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"characters|length"):
        announce_revision(Revision(changes), 1)


def test_the_round_of_the_swarm_for_a_device_that_has_not_trained_yet() -> None:
    told = {name: {("member", "active_round"): str(round)} for name, round in ((b"a", 7), (b"b", 9), (b"c", 2**50))}
    assert median_round({**told, b"d": {}}) == 9, "whatever one of them makes up"
    assert median_round({}) == 0


def test_an_edited_swarm_file_is_named_with_what_to_do(tmp_path: Path) -> None:
    swarm, path = example_swarm(), tmp_path / "swarm.toml"
    (tmp_path / "scored").mkdir()
    check_unchanged(tmp_path, swarm, path)
    save_file_copy(tmp_path, swarm)
    check_unchanged(tmp_path, swarm, path)
    with pytest.raises(ConfigError, match=r"Put back rounds.interval_s = 1.* swarm set rounds.interval_s 0.5`"):
        check_unchanged(tmp_path, changed(swarm, {"rounds.interval_s": 0.5}), path)
    score = changed(swarm, {"method.contribution": {"name": "fedce"}})
    with pytest.raises(ConfigError, match=r"theirs\. Remove method.contribution; .* set method.contribution .{ name"):
        check_unchanged(tmp_path, score, path)
    save_file_copy(tmp_path / "scored", score)
    with pytest.raises(ConfigError, match=r'theirs\. Put back method.contribution = { name = "fedce" }$'):
        check_unchanged(tmp_path / "scored", swarm, path)
    check_unchanged(tmp_path, changed(swarm, {"name": "others"}), path)  # `claim` has more to say on that


@pytest.mark.parametrize(
    ("changes", "paths"),
    [
        ({"rounds.novelty": 1, LR: 0.5}, ["rounds.novelty"]),
        ({"method.site_weights": "novel"}, ["method.site_weights"]),
        ({"method.mixer": {"name": "novel"}}, ["method.mixer"]),
        ({"method.step.novelty": 1}, ["method.step"]),
        ({"seed": 2}, ["seed"]),
        ({LR: 0.5}, []),
    ],
)
async def test_a_change_of_a_newer_release_is_named_until_it_is_undone(changes: dict, paths: list[str]) -> None:
    house = await house_of_two_founders()
    founder, member = (house.table.desks[one.public_key] for one in (FOUNDER, BOB))
    await founder.say(announce_revision(Revision(changes), founder.timestamp()))
    house.table.everybody_reads()
    assert member.settings.unknown() == paths
    await founder.settings.undo(ALONE)
    house.table.everybody_reads()
    assert member.settings.unknown() == []
