"""Encoded snapshots that must not be mixed, sent to a whole daemon of a swarm with a codec, and random bytes.

The attacker is that of `test_hostile_snapshots`; only what it sends is in the form of a codec.
"""

import math
from collections.abc import Callable
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
import trio
from hypothesis import given
from hypothesis import strategies as st
from safetensors.numpy import save

from aggregation.codecs import registry as codecs
from aggregation.codecs.models import ModelCodec
from aggregation.param_space import ParamSpace, Segment
from peer.config.swarm_file import LimitSettings, MethodSettings
from peer.errors import ConfigError
from peer.train.trainer.snapshots import CodecFormat
from tests.system.attacks import test_hostile_snapshots as stage_of
from tests.system.attacks.test_hostile_snapshots import counter, stage, two_more_rounds, width
from tests.waiting import until
from topology.registry import ComponentSpec

BLOCK = 256
CODED = msgspec.structs.replace(
    stage_of.SWARM, method=MethodSettings(batch_size=64, codec=ComponentSpec("block-quant"))
)


def coded(width: int, *, scale: float = 0.01, level: int = 127, blocks: int | None = None) -> bytes:
    scales = np.full(math.ceil(width / BLOCK) if blocks is None else blocks, scale, dtype=np.float32)
    return save({"scale": scales, "levels": np.full(width, level, dtype=np.int8)})


def more(width: int) -> bytes:
    scales = np.full(math.ceil(width / BLOCK), 0.01, dtype=np.float32)
    return save({"scale": scales, "levels": np.full(width, 127, dtype=np.int8), "x": np.zeros(1, dtype=np.float32)})


ATTACKS: list[tuple[str, Callable[[int], bytes], dict[str, object], str]] = [
    ("a scale that is NaN", lambda width: coded(width, scale=float("nan")), {}, "not_finite"),
    ("a scale below zero", lambda width: coded(width, scale=-0.01), {}, "bad_file"),
    ("levels that no scale gives", lambda width: coded(width, level=3), {}, "bad_file"),
    ("huge once decoded", lambda width: coded(width, scale=1e30), {}, "norm_too_large"),
    ("a block too many", lambda width: coded(width, blocks=math.ceil(width / BLOCK) + 1), {}, "wrong_shape"),
    ("an entry too few", lambda width: coded(width - 1), {}, "wrong_shape"),
    ("one tensor more", more, {}, "bad_file"),
    ("not encoded", stage_of.vector, {}, "bad_file"),
    ("said not to be encoded", coded, {"codec": "f32"}, "unknown_channel"),
    ("said to be encoded otherwise", coded, {"codec": "top-k"}, "unknown_channel"),
]


@pytest.fixture(autouse=True)
def _with_a_codec(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stage_of, "SWARM", CODED)


@pytest.mark.parametrize(
    ("content", "changes", "kind"), [attack[1:] for attack in ATTACKS], ids=[attack[0] for attack in ATTACKS]
)
async def test_bad_encoded_snapshot_costs_its_sender_the_connection_and_nothing_else(
    tmp_path: Path, content: Callable[[int], bytes], changes: dict[str, object], kind: str
) -> None:
    async with stage(tmp_path) as (daemon, attacker):
        attacker.offer(content(width(daemon)), **{"codec": "block-quant", **changes})
        await until(attacker.was_dropped)
        status = daemon.reporting.status()
        assert status.faults == {kind: 1}
        assert status.events.get("models_mixed", 0) == 0
        await two_more_rounds(daemon)


async def test_sound_encoded_snapshot_is_mixed(tmp_path: Path) -> None:
    async with stage(tmp_path) as (daemon, member):
        member.offer(coded(width(daemon)), codec="block-quant")
        await until(lambda: counter(daemon, "models_mixed") > 0)
        assert daemon.reporting.status().faults == {}


async def test_a_codec_does_not_get_a_model_around_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """What is received in few bytes takes memory all the same."""
    limits = LimitSettings(model_max_bytes=2000)
    monkeypatch.setattr(stage_of, "SWARM", msgspec.structs.replace(CODED, limits=limits))
    too_large = pytest.RaisesExc(ConfigError, match="limits.model_max_bytes is 2000, but .* has 2512 bytes")
    with trio.fail_after(stage_of.GUARD_S), pytest.RaisesGroup(too_large, flatten_subgroups=True):
        async with stage_of.victim(tmp_path):
            raise AssertionError("it must not come up")


WIDTH = 40
SPACE = ParamSpace([Segment("w", 0, (WIDTH,), "weight")])
FORMS = {
    name: CodecFormat(ModelCodec(codecs.build(name, params), SPACE))
    for name, params in {
        "block-quant": {"block": 16},
        "identity": {"dtype": "bfloat16"},
        "top-k": {"ratio": 0.2},
        "random-k": {"ratio": 0.2},
    }.items()
}


@pytest.mark.parametrize("name", FORMS)
@given(data=st.data())
def test_any_bytes_are_a_model_or_refused(
    name: str, data: st.DataObject, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Behind an honest header, in an honest length, or neither: nothing is raised, and what is taken is finite."""
    form = FORMS[name]
    begin, length = len(form._layout.prefix), form.size_bytes
    values = data.draw(st.binary(min_size=length - begin, max_size=length - begin))
    content = data.draw(st.sampled_from([form._layout.prefix + values, values, form._layout.prefix + values[:-1]]))
    path = tmp_path_factory.getbasetemp() / f"{name}.bytes"
    path.write_bytes(content)
    reason, size = form.look(path, SPACE)
    assert reason in ("", "bad_file", "wrong_shape", "not_finite")
    if not reason:
        own = torch.ones(WIDTH)
        read = form.read([path], own)
        assert math.isfinite(size) == bool(read.models.slot(0, slice(None), own.device).isfinite().all())
