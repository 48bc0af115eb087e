"""Reads labelled texts from a table. Imports pyarrow."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import numpy as np
import pyarrow
import pyarrow.compute as pc

from peer.config.column_map import (
    ABSENT,
    SAME,
    ColumnMap,
    Meaning,
)
from peer.readers.cells import Cells
from peer.tasks.table.rows import TextChunk, read_columns

if TYPE_CHECKING:
    from peer.tasks.pretrained.tasks import TextTask


class TextRows:
    """Reads the texts in `path` in chunks. Each pass reads the files again.

    Rows without a text or a label are skipped and counted. Raises `ConfigError`, with file and column, for invalid
    cells.
    """

    def __init__(
        self, config: TextTask.Config, path: str, columns: ColumnMap = SAME, *, with_labels: bool = True
    ) -> None:
        self._config, self._path, self._with_labels = config, path, with_labels
        self._text, self._label = columns.own(config.text), columns.meant(Meaning(config.label, config.classes))
        self.num_left_out = 0

    def __iter__(self) -> Iterator[TextChunk]:
        self.num_left_out = 0
        for file, rows in read_columns(self._path, [self._text, *([self._label] if self._with_labels else [])]):
            texts = rows.column(0).cast(pyarrow.large_string()).fill_null("")
            if not self._with_labels:
                yield TextChunk(texts)
                continue
            labels = Cells(file).classes(self._label.name, rows.column(1), self._config.classes)
            is_whole = (labels != ABSENT) & np.asarray(pc.not_equal(texts, ""))
            self.num_left_out += int((~is_whole).sum())
            yield TextChunk(texts.filter(pyarrow.array(is_whole)), labels[is_whole])
