"""Rows and columns of a data frame that are no data."""

import uuid
from typing import Any

import numpy as np
import pandas as pd
import polars
import pyarrow
import pytest

from murmuration.frames import as_file
from tests.train.readers.test_meanings import SIZES, plain, swarm_with
from tests.train.readers.test_same_meaning import encoded

ROWS = {"x.1": [1.0, 2.0], "outcome": ["ill", "well"]}


@pytest.mark.parametrize("convert", [pd.DataFrame, pyarrow.table, polars.from_pandas])
@pytest.mark.parametrize("label", ["Total", None])
@pytest.mark.parametrize("factor", [1, 1e9])
def test_totals_are_left_out_but_get_a_prediction(convert: Any, label: str | None, factor: float) -> None:
    sales = [*SIZES * factor, SIZES.sum() * factor]
    frame = convert(pd.DataFrame({"shop": [*['a, "b"', "c\nd"] * 60, label], "sales": sales}))
    for keeps_rows in (False, True):
        with as_file(frame, "data", "table", keeps_rows=keeps_rows) as path:
            assert pd.read_parquet(path).sales.tolist() == sales[: 120 + keeps_rows]


def odd_frames() -> list[Any]:
    cells = [{}, [], {1}, {1: 2}, 1j, object(), uuid.UUID(int=1), np.eye(2), 2**80, "\ud83d", b"\xff", pd.DateOffset(1)]
    columns = [*([cell, cell] for cell in cells), pd.arrays.SparseArray([0, 1]), pd.Categorical([(1, 2), (3, 4)])]
    arrays = [
        pyarrow.UnionArray.from_sparse(pyarrow.array([0, 0], "int8"), [pyarrow.array([1, 2])]),
        pyarrow.array([2**60, 0], pyarrow.timestamp("s")),
        pyarrow.array([None, [1]], pyarrow.list_(pyarrow.int8(), 1)),
    ]
    series = [polars.Series([object(), 1], dtype=polars.Object), polars.Series([1, 2], dtype=polars.Int128)]
    return [
        *(pd.DataFrame({**ROWS, "odd": pd.Series(one, dtype=getattr(one, "dtype", object))}) for one in columns),
        *(pyarrow.table({**ROWS, "odd": one}) for one in arrays),
        *(polars.DataFrame({**ROWS, "odd": one}) for one in series),
    ]


@pytest.mark.parametrize("frame", odd_frames())
def test_an_unused_column_may_have_any_type(frame: Any) -> None:
    swarm = swarm_with(numbers=["x.1"])
    with as_file(frame, "data", "table") as path:
        assert encoded(swarm, path)[:, :1].tolist() == plain(swarm, frame).tolist() == [[1], [2]]
