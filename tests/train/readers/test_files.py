"""Skipped files, the limit of a cell, lists of sample indices, and the probe of the Hugging Face hub."""

import os
import socket
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import huggingface_hub
import pandas as pd
import pytest

from peer.errors import ConfigError, TrainerError
from peer.readers import hub as hub_module
from peer.readers.files import files_of
from peer.readers.tables import read_table
from peer.train.data.sample_lists import read_sample_indices

SAVED = {
    "lines": b"17\n0\n3\n3\n",
    "Windows": b"\xef\xbb\xbf17\r\n0\r\n3\r\n",
    "UTF-16": "17\n0\n3\n".encode("utf-16"),
    "commas": b"0, 3, 17\n",
    "a column of pandas": b"sample\n0.0\n3.0\n17.0\n",
    "quotes": b'"sample id"\n"0"\n"3"\n"17"\n\n',
}


@pytest.mark.parametrize("content", SAVED.values(), ids=SAVED)
def test_ordinary_lists_say_the_same(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "samples.txt"
    path.write_bytes(content)
    assert read_sample_indices(path, 18).tolist() == [0, 3, 17]
    with pytest.raises(TrainerError, match=r"0 to 16, not 0 to 17"):
        read_sample_indices(path, 17)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"1\nx\n", r":2: expected .*got 'x'"),
        (b"1\n-2\n", ":2: .* got '-2'"),
        (b"1.5\n", ":1: .* got '1.5'"),
        (b"1\n\xff\n", ":2: not UTF-8 text"),
    ],
)
def test_others_are_refused_with_the_line(tmp_path: Path, content: bytes, message: str) -> None:
    path = tmp_path / "samples.txt"
    path.write_bytes(content)
    with pytest.raises(TrainerError, match=message):
        read_sample_indices(path, 100)


# Models of the Hugging Face hub, with a server on loopback in its place.


class Refuses(BaseHTTPRequestHandler):
    def do_HEAD(self) -> None:
        self.send_error(404)

    def log_message(self, *_: object) -> None:
        pass


def test_an_error_is_an_answer_and_silence_is_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with HTTPServer(("127.0.0.1", 0), Refuses) as server:
        thread = threading.Thread(target=server.handle_request)
        thread.start()
        assert hub_module.is_reachable(f"http://127.0.0.1:{server.server_port}")
        thread.join()
    monkeypatch.setattr(hub_module, "ANSWER_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"http://127.0.0.1:{silent.getsockname()[1]}"
        assert not hub_module.is_reachable(f"{address}/silent")
    assert not hub_module.is_reachable(f"{address}/closed")


@pytest.mark.parametrize("is_online", [True, False])
def test_a_silent_hub_leaves_the_cache(monkeypatch: pytest.MonkeyPatch, is_online: bool) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setattr(hub_module, "is_reachable", lambda _url: is_online)
    hub_module.prefer_cache()
    assert huggingface_hub.is_offline_mode() is not is_online


def test_a_timeout_of_decades_is_shortened_to_one_that_epoll_accepts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_ETAG_TIMEOUT", 1_500_000_000)
    hub_module.prefer_cache()
    assert 1000 * huggingface_hub.constants.HF_HUB_ETAG_TIMEOUT < 2**31


@pytest.mark.parametrize("pattern", ["", "*/*.csv", "**/*.csv", "*"])
def test_all_that_is_skipped_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, pattern: str
) -> None:
    for name in ("a.csv", "2023/a.csv", "2024/a.csv", "2023/b.dat", ".old/a.csv", "README.md", ".DS_Store"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "2023/c.csv").symlink_to("gone")
    scandir = os.scandir

    def as_another_user(folder):  # root may read any folder
        if str(folder).rstrip("/").endswith("2024"):
            raise PermissionError(13, "Permission denied", folder)
        return scandir(folder)

    monkeypatch.setattr(os, "scandir", as_another_user)
    files_of(str(tmp_path / pattern), [".csv"])
    said = capsys.readouterr().err
    assert "2024 (Permission denied)" in said
    assert "c.csv (No such file" in said
    assert "README" not in said
    assert "DS_Store" not in said
    if not pattern:
        assert "2023/b.dat" in said
        assert ".old/a.csv" in said
    assert ("folders are left out" in said) == (pattern == "*")


@pytest.mark.parametrize("name", ["a.csv", "quoted.csv", "a.parquet"])
def test_the_limit_of_a_cell_is_exact(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    for module in ("tables", "formats.blocks"):
        monkeypatch.setattr(f"peer.readers.{module}.MAX_ROW_CHARS", 1000)
    path = tmp_path / name

    def rows_with(length: int) -> int:
        table = pd.DataFrame(
            {"a": [1, 2], "b": ["x", ("y" * 9 + ("\n" if "quoted" in name else "y")) * (length // 10)]}
        )
        (table.to_csv if path.suffix == ".csv" else table.to_parquet)(path, index=False)
        return sum(len(rows) for _, rows in read_table(str(path)))

    assert rows_with(990) == 2
    with pytest.raises(ConfigError, match="more than 1,000 characters"):
        rows_with(1010)
