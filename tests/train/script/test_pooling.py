"""The types and the arithmetic of pooled values, and their export. A list of requests replaces the daemon."""

import re
import tracemalloc
from collections import Counter
from functools import partial

import msgspec
import numpy as np
import pandas as pd
import pytest
import torch

from murmuration import MurmurationError, all_gather, pooled_categories, pooled_mean_std
from peer.core.pooling.results import combined, input_stamp, next_result
from peer.export.pooled import write_pooled
from peer.script.pooling import columns, exchange
from peer.store.pooled import PoolRecord
from peer.train.client.pool_socket import POOL_VARIABLE, REUSED, PoolAnswer
from peer.train.team.running import run_user_file
from tests.wording import mentions

ROWS = [[1.0, 0.1, np.nan], [np.nan, 0.1, np.nan], [5.0, 0.1, np.nan]]


@pytest.fixture(autouse=True)
def _no_earlier_calls(monkeypatch):
    monkeypatch.setattr(exchange, "_local_calls", [])
    monkeypatch.setattr(exchange, "_inputs", {})


@pytest.fixture
def requests(monkeypatch):
    """Each call is another site's. The first two of a name make the result."""
    made = []

    def answer(request):
        made.append(request)
        values = [one.value for one in made if one.call.name == request.call.name]
        return PoolAnswer(combined(request.call.function, values[:2]))

    monkeypatch.setattr(exchange, "_answer", answer)
    return made


@pytest.mark.parametrize(
    "x",
    [
        np.array(ROWS),
        np.array(ROWS, np.float32),
        torch.tensor(ROWS, requires_grad=True),
        torch.tensor(ROWS).bfloat16(),
        pd.DataFrame(ROWS, columns=list("abc"), dtype=np.float32),
    ],
)
def test_the_scale_has_the_type_of_the_rows_and_is_safe_to_divide_by(x):
    mean, std = pooled_mean_std("x", x)
    assert (mean.tolist(), std.tolist()) == ([3, pytest.approx(0.1, rel=0.01), 0], [2, 1, 1])
    usual = x.mean(axis=0)
    assert (type(mean), mean.dtype) == (type(std), std.dtype) == (type(usual), usual.dtype)


@pytest.mark.parametrize(
    "x",
    [
        [1, None, 2],
        np.array([1, 2], np.uint8),
        np.ma.masked_equal([1, -9, 2], -9),
        torch.tensor([1, 2]),
        pd.Series([1, None, 2], dtype="Int64"),
    ],
)
def test_one_column_of_integers_gives_two_floats(x):
    assert pooled_mean_std("x", x) == (1.5, 0.5)


def test_the_scale_of_two_sites_is_that_of_all_rows(requests):
    x = np.random.default_rng(0).normal([0, 1e9, 0, 0.1], [1, 1, 1e-20, 0], (30_000, 4))
    x[:100, 0] = np.nan
    pooled_mean_std("x", x[:100])
    mean, std = pooled_mean_std("x", x[100:])
    np.testing.assert_allclose(mean, np.nanmean(x, axis=0), rtol=1e-9)
    np.testing.assert_allclose(std, [*np.nanstd(x, axis=0)[:3], 1], rtol=1e-7)
    pooled_mean_std("x", x[100:][::-1])
    first, second, reordered = (input_stamp("pooled_mean_std", one.value) for one in requests)
    assert first != second == reordered
    assert exchange.request_of_site(requests[1:]) == requests[1], "ranks with the same rows count once"
    assert exchange.request_of_site(requests[:2]).value == combined("pooled_mean_std", [r.value for r in requests[:2]])


@pytest.mark.parametrize("axis", [0, (0, 2, 3), (0, -1), (3, 2, 1, 0)])
@pytest.mark.parametrize("block_cells", [7, 100, 10_000])
@pytest.mark.parametrize("in_batches", [False, True])
def test_blocks_and_batches_give_the_scale_of_all_values(monkeypatch, axis, block_cells, in_batches):
    monkeypatch.setattr(columns, "BLOCK_CELLS", block_cells)
    x = np.random.default_rng(0).normal(1e6, 1, (11, 3, 4, 5))
    x[:4, 0] = np.nan
    given = torch.utils.data.DataLoader(x, batch_size=4) if in_batches else x
    mean, std = pooled_mean_std("x", given, axis=axis)
    assert isinstance(mean, torch.Tensor if in_batches else np.ndarray)
    assert mean.shape == std.shape == x.mean(axis, keepdims=True).shape[1:]
    np.testing.assert_allclose(mean, np.nanmean(x, axis, keepdims=True)[0], rtol=1e-14)
    np.testing.assert_allclose(std, np.nanstd(x, axis, keepdims=True)[0], rtol=1e-8)


@pytest.mark.parametrize(("shape", "axis"), [((4_000_000,), 0), ((1, 2, 2000, 1000), (0, 2, 3))])
def test_the_memory_does_not_grow_with_the_data(monkeypatch, shape, axis):
    monkeypatch.setattr(columns, "BLOCK_CELLS", 10_000)
    x = np.ones(shape, np.uint8)
    pooled_mean_std("imports", [1])
    tracemalloc.start()
    try:
        pooled_mean_std("x", x, axis=axis)
        assert tracemalloc.get_traced_memory()[1] < x.nbytes / 4
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("function", [all_gather, pooled_mean_std])
def test_a_name_for_other_data_warns_without_a_daemon_and_is_marked_for_one(monkeypatch, function):
    first = function("x", [1, 2])
    with pytest.warns(UserWarning, match="another name") as caught:
        assert function("x", [1]) != first
    assert caught[0].filename == __file__
    monkeypatch.setenv(POOL_VARIABLE, "socket")

    def answer(_, request):
        return PoolAnswer(combined(request.call.function, [request.value]), error=REUSED * request.is_reused)

    monkeypatch.setattr(exchange, "request_result", answer)
    for _ in range(2):
        with pytest.raises(MurmurationError, match="another name"):
            function("x", [1])
    assert function("x", [1, 2]) == first


def test_a_script_may_repeat_a_failed_call_with_other_data(monkeypatch):
    monkeypatch.setenv(POOL_VARIABLE, "socket")
    monkeypatch.setattr(exchange, "request_result", lambda *_: PoolAnswer(msgspec.msgpack.encode(["cat"])))
    with pytest.raises(MurmurationError, match="dog"):
        pooled_categories("x", ["cat", "dog"])
    assert pooled_categories("x", ["cat"]) == ["cat"]


def test_columns_in_another_order_do_not_fit(requests):
    names = [f"column ä {number}" for number in range(30)]
    for order in (names, [*names[:-2], names[-1], names[-2]]):
        pooled_mean_std("x", pd.DataFrame(np.ones((2, 30)), columns=order))
    assert not requests[0].call.fits(requests[1].call)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        (torch.tensor([[10, 2], [2, 2]]), [2, 10]),
        (list(np.array([10, np.nan, 2])), [2.0, 10.0]),
        (pd.Series(["b", None, "a"], dtype="string"), ["a", "b"]),
        (pd.Series([10, None, 2], dtype="Int64"), [2, 10]),
        (pd.Series(["b", None, "a"], dtype="category"), ["a", "b"]),
        ([["to", "be"], ["to"]], ["be", "to"]),
        ("abba", ["a", "b"]),
        ([], []),
    ],
)
def test_categories_are_plain_and_sorted(values, expected):
    assert repr(pooled_categories("x", values)) == repr(expected)


def test_a_late_site_may_lack_a_category_but_not_add_one(requests):
    words = [f"слово-{number:06}" for number in range(200_000)]
    pooled_categories("words", words)
    assert pooled_categories("words", ["cat"]) == pooled_categories("words", []) == ["cat", *words]
    with pytest.raises(MurmurationError) as caught:
        pooled_categories("words", ["cat", "dog"])
    assert mentions(str(caught.value), "words … 'dog' … new swarm")


def test_values_keep_their_types():
    tensors = [torch.ones(2, 3).bfloat16().T, torch.tensor(True), torch.empty(0, 2), torch.arange(6)[::2]]
    value = {1: [None, 0.5, "a", np.arange(6, dtype=np.int16).reshape(2, 3).T, np.array(["a"])], ("b", 2): tensors}
    assert repr(all_gather("x", value)) == repr([value])
    assert all_gather("counts", Counter(np.array([7, 7]))) == [{7: 2}]


@pytest.mark.parametrize(
    ("function", "name", "value", "words"),
    [
        (all_gather, [1], "x", "first argument … name"),
        (all_gather, "x", torch.nn.ReLU(), "ReLU cannot be sent"),
        (all_gather, "x", np.array([{}]), "cannot be sent"),
        (all_gather, "x", 2**70, "all_gather"),
        (all_gather, "x", torch.zeros(1).expand(10**12), "limit is 16 MB"),
        (all_gather, "x", {"a": [torch.zeros(10**6)] * 10**5}, "limit is 16 MB"),
        (all_gather, "x", ["a" * 10**6] * 17, "limit is 16 MB"),
        (pooled_categories, "x", [1, "a"], "texts and numbers"),
        (pooled_categories, "x", [("a", "b")], "tuple"),
        (pooled_mean_std, "x", pd.DataFrame({"age": [1, np.inf]}), "age … infinite"),
        (pooled_mean_std, "x", pd.DataFrame({"town": ["Ulm"]}), "only numbers"),
        (pooled_mean_std, "x", pd.DataFrame({"day": pd.to_datetime(["2020-01-01", None])}), "only numbers"),
        (pooled_mean_std, "x", 3, "no samples"),
        (pooled_mean_std, "x", torch.zeros(1).expand(10**6, 10**6), "limit is 16 MB"),
        (pooled_mean_std, "x", iter([]), "no batches"),
        (pooled_mean_std, "x", iter([(torch.ones(2), torch.ones(2))]), "no tuple … labels"),
        (pooled_mean_std, "x", iter([np.ones((2, 3)), np.ones((2, 1))]), "one batch … another"),
        (partial(pooled_mean_std, axis=1), "x", np.ones((2, 3)), "must include 0"),
        (partial(pooled_mean_std, axis=(0, 2)), "x", np.ones((2, 3)), "axes 0 to 1"),
        (partial(pooled_mean_std, axis=(0, 1)), "x", pd.DataFrame({"age": [1]}), "leave out"),
    ],
)
def test_wrong_input_is_rejected_before_it_is_sent(requests, function, name, value, words):
    with pytest.raises(MurmurationError) as caught:
        function(name, value)
    assert mentions(str(caught.value), words)
    assert not requests


def test_a_rank_that_has_pooled_without_the_daemon_cannot_join():
    all_gather("x", 1)
    with pytest.raises(MurmurationError, match="init_process_group"):
        exchange.check_no_local_results()


def test_the_file_of_a_task_gets_no_local_result(tmp_path):
    (tmp_path / "task.py").write_text("import murmuration\nmurmuration.all_gather('x', 1)")
    with pytest.raises(MurmurationError, match="only a training script"):
        run_user_file(tmp_path / "task.py", "")


def test_the_readme_of_an_export_applies_the_results(requests, tmp_path, monkeypatch):
    x = torch.randn(9, 3, generator=torch.Generator().manual_seed(0))
    mean, std = pooled_mean_std("inputs", x)
    pooled_categories("classes", ["dog", "cat"])
    all_gather("counts", 1)
    record = PoolRecord(tuple(next_result([], one.call, {"a": one.value}) for one in requests))
    readme, program = "\n".join(write_pooled(tmp_path, record)), {}
    monkeypatch.chdir(tmp_path)
    exec(re.search(r"```python\n(.*?)```", readme, re.DOTALL)[1], program)
    assert list(program["pooled"]) == ["inputs", "classes"]
    assert torch.equal(program["standardise"]("inputs", x), (x - mean) / std)
    torch.testing.assert_close(program["unstandardise"]("inputs", (x - mean) / std), x)
    assert program["decode"]("classes", program["encode"]("classes", ["dog"])) == ["dog"]


def test_a_validation_set_may_ask_for_the_categories_again(monkeypatch):
    both = msgspec.msgpack.encode(["cat", "dog"])
    monkeypatch.setenv(POOL_VARIABLE, "socket")
    monkeypatch.setattr(exchange, "request_result", lambda _, one: PoolAnswer(both, error=REUSED * one.is_reused))
    assert pooled_categories("x", ["cat", "dog"]) == pooled_categories("x", ["dog"])
