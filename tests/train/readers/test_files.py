"""Lists of sample indices, and the probe of the Hugging Face hub."""

from __future__ import annotations

import socket
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import huggingface_hub
import pytest

from peer.errors import TrainerError
from peer.train.readers import hub as hub_module
from peer.train.readers.sample_lists import read_sample_indices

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
