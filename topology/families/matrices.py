"""Adjacency and mixing matrices: how they are told from edge lists, and the edges and weights that they contain."""

import contextlib
import math
import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from topology.errors import BadParameterError

EdgeWeights = Mapping[tuple[str, str], float]
"""The weight that the first node gives to the model of the second one. The local weight is the remainder to 1."""

Table = Sequence[Sequence[str]]

ROUNDING = 0.005  # the error of a weight with two decimals
MAX_ROUNDING = 0.05  # of a whole row
MAX_COLUMNS = 4  # of a square table that is taken for an edge list without a question
NO_NUMBER = "the matrix has {cell!r}, which is no number; write weights such as 0.25, 1/4 or 25%, and 0 for no edge"
_BRACKETS = "[] "  # of a printed array


class Matrix(NamedTuple):
    """A square matrix: the names of its rows, and the entries that are not 0, by row and column."""

    names: Sequence[str]
    entries: Mapping[tuple[int, int], float]

    @classmethod
    def of(cls, names: Sequence[str], rows: Iterable[Iterable[float]]) -> Matrix:
        """Build a matrix from all its entries."""
        return cls(names, {(i, j): value for i, row in enumerate(rows) for j, value in enumerate(row) if value})

    def edges(self, name: str) -> list[tuple[str, str]]:
        """Return the edges, without the diagonal. Raises `BadParameterError` for a negative or missing entry."""
        for (i, j), value in self.entries.items():
            if not 0 < value < math.inf:
                raise BadParameterError(
                    f"{name}: row {i + 1}, column {j + 1} is {value:g}; write a weight above 0, or 0 for no edge"
                )
        return [(self.names[i], self.names[j]) for i, j in self.entries if i != j]

    def weights(self, name: str) -> EdgeWeights | None:
        """Return the weights of a mixing matrix, with rounding errors divided out, or None for an adjacency matrix.

        Raises `BadParameterError` for a matrix that is nearly a mixing matrix, because its weights would be ignored.
        """
        if set(self.entries.values()) <= {1.0}:
            return None
        sums, wrong = self._sums(0)
        if not wrong:
            return {(self.names[i], self.names[j]): w / sums[i] for (i, j), w in self.entries.items() if i != j}
        if not self._sums(1)[1]:
            raise BadParameterError(f"{name}: the columns sum to 1, but the rows do not; transpose the matrix")
        if 2 * len(wrong) < len(self.names) and any(i == j for i, j in self.entries):
            raise BadParameterError(
                f"{name}: row {wrong[0] + 1} sums to {sums[wrong[0]]:g}; each row of a mixing matrix sums to 1"
            )
        return None

    def is_typical(self) -> bool:
        """Return whether the entries have a pattern that the rows of an edge list hardly have by chance."""
        entries = self.entries
        return (
            all(i != j for i, j in entries)
            or all(0 < value <= 1 for value in entries.values())
            or all(entries.get((j, i)) == value for (i, j), value in entries.items())
        )

    def _sums(self, axis: int) -> tuple[list[float], list[int]]:
        """Return the sums of the rows (axis 0) or columns, and the places of those that are not 1."""
        sums, counts = [0.0] * len(self.names), Counter(place[axis] for place in self.entries)
        for place, value in self.entries.items():
            sums[place[axis]] += value
        return sums, [i for i, total in enumerate(sums) if abs(total - 1) > min(ROUNDING * counts[i], MAX_ROUNDING)]


def numbered(count: int, first: int = 0) -> list[str]:
    """Return the names of nodes that have only numbers."""
    return [str(first + number) for number in range(count)]


def matrix_in(table: Table, name: str, *, is_certain: bool = False) -> Matrix | None:
    """Return the matrix in a table, or None for an edge list. Rows and columns may have names.

    `is_certain` means that the user has named the format. Raises `BadParameterError` if the table could be both.
    """
    if table and table[0][0].startswith("["):
        table = [[bare for cell in row if (bare := cell.strip(_BRACKETS))] for row in table]
    if len(table) < 2:
        return None
    first_error = None
    for names, body, has_both in _readings(table):
        rows = _numbers(body)
        if rows is None and (is_certain or (has_both and len(body) > 2)):
            cell = next(cell for row in body for cell in row if _number(cell) is None)
            first_error = first_error or BadParameterError(f"{name}: {NO_NUMBER.format(cell=cell[:40])}")
        if rows is None:
            continue
        matrix = Matrix.of(names, rows)
        is_typical, are_edges = matrix.is_typical(), _are_edges(rows)
        if is_certain or has_both or (is_typical and not are_edges and (len(rows) > 2 or _has_fractions(rows))):
            return matrix
        if len(rows) > 2 and (is_typical or not are_edges or len(rows) > MAX_COLUMNS):
            raise BadParameterError(
                f'{name}: is this a matrix or an edge list? Set format = "matrix" or format = "edges" beside the path'
            )
    if first_error:
        raise first_error
    _check_shape(table, name)
    _check_cells(table, name)
    return None


def _readings(table: Table) -> Iterable[tuple[Sequence[str], Table, bool]]:
    """Yield each way to find a square in the table: names, cells, and whether rows and columns have the same names."""
    head, below = table[0], table[1:]
    count, widths = len(below), {len(row) for row in below}
    if widths == {count + 1} and (len(head) == count or (len(head) == count + 1 and _is_label(head[0]))):
        names, columns = [row[0] for row in below], head[-count:]
        if len(set(names)) == count and set(names) == set(columns):
            order = [1 + columns.index(one) for one in names]
            yield names, [[row[column] for column in order] for row in below], True
        elif len(set(names)) == count and all(map(_is_label, columns)):
            yield names, [row[1:] for row in below], False
    is_heading = all(map(_is_label, head)) or list(head) in (numbered(count), numbered(count, 1))
    if widths == {count} and len(set(head)) == len(head) == count and is_heading:
        yield head, below, False
    widths.add(len(head))
    if widths == {len(table) + 1} and len({row[0] for row in table}) == len(table):
        yield [row[0] for row in table], [row[1:] for row in table], False
    if widths == {len(table)}:
        yield numbered(len(table)), table, False


def _number(cell: str) -> float | None:
    """Return the number in a cell. It may have a decimal comma, or be a fraction or a percentage. Empty means 0."""
    text = {"": "0", "true": "1", "false": "0"}.get(cell.lower(), cell.replace(",", "."))
    with contextlib.suppress(ValueError):
        return float(text)
    text = unicodedata.normalize("NFKC", text).replace("\N{FRACTION SLASH}", "/").replace("%", "/100")
    numerator, _, denominator = text.partition("/")
    try:
        return float(numerator) / float(denominator)
    except ValueError, ZeroDivisionError:
        return None


def _is_label(cell: str) -> bool:
    return not cell or _number(cell) is None


def _numbers(table: Table) -> list[list[float]] | None:
    rows = [[number for cell in row if (number := _number(cell)) is not None] for row in table]
    return rows if list(map(len, rows)) == list(map(len, table)) else None


def _has_fractions(rows: Sequence[Sequence[float]]) -> bool:
    return any(not value.is_integer() for row in rows for value in row[:2])


def _are_edges(rows: Sequence[Sequence[float]]) -> bool:
    """Return whether the first two columns are distinct edges between numbered nodes."""
    pairs = {frozenset(row[:2]) for row in rows}
    are_nodes = all(len(pair) == 2 and min(pair) >= 0 for pair in pairs)
    return are_nodes and not _has_fractions(rows) and len(pairs) == len(rows)


def _check_shape(table: Table, name: str) -> None:
    """Reject a damaged matrix. As an edge list, nearly all its lines would have no other nodes than 0 and 1."""
    width = max(map(len, table))
    if len(table) < 3 or width < 3:
        return
    starts = [[_number(cell) for cell in row[:2]] for row in table]
    num_small = sum(all(value is not None and 0 <= value <= 1 for value in start) for start in starts)
    if num_small >= max(3, len(table) - 1):
        raise BadParameterError(
            f"{name}: looks like a matrix, but its {len(table)} rows do not have {len(table)} numbers each; if it is an"
            ' edge list, set format = "edges" beside the path'
        )


def _check_cells(table: Table, name: str) -> None:
    """Reject a matrix of symbols. As an edge list, its lines would repeat each other, or share no node at all."""
    if len(table) < 3 or min(map(len, table[1:])) < max(3, len(table) - 1):
        return
    edges = {(row[0], row[1]) for row in table if len(row) > 1 and row[0] != row[1]}
    is_disjoint = len({node for edge in edges for node in edge}) == 2 * len(table) and len(table) > MAX_COLUMNS
    cell = next((cell for row in table for cell in row if _number(cell) is None), None)
    if cell is not None and (2 * len(edges) <= len(table) or is_disjoint):
        advice = 'if it is an edge list, set format = "edges" beside the path'
        raise BadParameterError(f"{name}: {NO_NUMBER.format(cell=cell[:40])}; {advice}")
