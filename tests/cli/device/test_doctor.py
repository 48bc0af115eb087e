import json
import socket
from pathlib import Path

import msgspec
import pytest

from peer.cli.device.doctor import held_by_others, lines, probe_addresses
from peer.cli.main import exit_code_of
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import swarm_id
from peer.control.client import NoAnswerError
from peer.core.routing.reachability import ReachStatus
from peer.identity import peer_id_of, public_key_in
from peer.net.transport import own_ips
from peer.status.device import Finding
from peer.store.ownership import Owner, claim
from tests.control.a_status import a_status
from tests.wording import mentions

PUBLIC = a_status(reach=ReachStatus(verdict="public", reason="peers in 2 networks reached it"))


@pytest.fixture
def device(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Path:
    assert exit_code_of(["init", str(tmp_path)]) == 0
    settings = (tmp_path / "peer.toml").read_text()
    listen = '"/ip4/127.0.0.1/tcp/0"'
    assert listen in settings
    settings = settings.replace(
        f"#listen = [{listen}]", 'listen = ["/ip4/0.0.0.0/tcp/0", "/ip4/0.0.0.0/udp/0/quic-v1"]'
    )
    (tmp_path / "peer.toml").write_text(settings)
    capsys.readouterr()
    return tmp_path


def test_a_running_daemon_that_is_well(
    device: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    its_id = swarm_id(read_swarm_file(device / "swarm.toml")).hex()
    status = msgspec.structs.replace(PUBLIC, swarm_id=its_id)
    monkeypatch.setattr("peer.control.client.http_get", lambda _socket, _path: msgspec.json.encode(status))
    monkeypatch.setattr("peer.net.transport.own_ips", lambda: ("25.1.0.7",))
    assert exit_code_of(["doctor", str(device)]) == 0
    out = capsys.readouterr().out
    assert mentions(out, "can reach … directly")
    assert out.endswith("No problems found.\n")


def test_without_a_daemon_it_looks_at_what_it_can(device: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["doctor", str(device)]) == 1
    assert "PROBLEM daemon: No daemon runs" in capsys.readouterr().out


def test_a_daemon_that_hangs_is_not_taken_for_a_stopped_one(
    device: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def ask(_socket: Path, _path: str) -> bytes:
        raise NoAnswerError("the daemon did not answer within 5 s")

    monkeypatch.setattr("peer.control.client.http_get", ask)
    monkeypatch.setattr("peer.cli.device.doctor.held_by_others", lambda addresses: tuple(addresses))  # by the daemon
    assert exit_code_of(["doctor", str(device)]) == 1
    out = capsys.readouterr().out
    assert mentions(out, "PROBLEM daemon … no status … 5 s")
    assert "Another program" not in out


def test_json(device: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["doctor", str(device), "--json"]) == 1
    answer = json.loads(capsys.readouterr().out)
    assert answer["ok"] is False
    assert answer["findings"][0]["topic"] == "daemon"


def test_a_port_that_another_program_holds_is_noticed() -> None:
    with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        tcp.bind(("127.0.0.1", 0))
        tcp.listen()
        udp.bind(("127.0.0.1", 0))
        taken = [
            f"/ip4/127.0.0.1/tcp/{tcp.getsockname()[1]}",
            f"/ip4/127.0.0.1/udp/{udp.getsockname()[1]}/quic-v1",
        ]
        assert held_by_others([*taken, "/ip4/127.0.0.1/tcp/0", "/dns4/x/tcp/1"]) == tuple(taken)


def test_bootstrap_addresses_are_tried() -> None:
    with socket.socket() as there, socket.socket() as away:
        there.bind(("127.0.0.1", 0))
        there.listen()
        away.bind(("127.0.0.1", 0))  # bound, so that nobody else takes it, but not listening
        answering = f"/ip4/127.0.0.1/tcp/{there.getsockname()[1]}/p2p/x"
        silent = f"/ip4/127.0.0.1/tcp/{away.getsockname()[1]}"
        skipped = ["/ip4/127.0.0.1/udp/1/quic-v1", "/ip4/1.2.3.4/tcp/1/p2p/r/p2p-circuit/p2p/x", "/ip4/127.0.0.1/tcp/x"]
        assert probe_addresses([answering, silent, *skipped]) == ((answering,), (silent,))


def test_own_addresses_include_loopback() -> None:
    assert "127.0.0.1" in own_ips()


def test_what_others_wrote_is_shown_and_not_obeyed() -> None:
    text = "\n".join(lines([Finding("relays", "note", "\x1b[2Jreset")]))
    assert "\x1b" not in text


def found_by_doctor(device: Path, capsys: pytest.CaptureFixture[str]) -> dict[str, str]:
    assert exit_code_of(["doctor", str(device), "--json"]) == 1
    return {one["topic"]: one["says"] for one in json.loads(capsys.readouterr().out)["findings"]}


def test_why_no_daemon_can_start(device: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert "No daemon runs" in found_by_doctor(device, capsys)["daemon"]
    swarm = read_swarm_file(device / "swarm.toml")
    own_id = peer_id_of(public_key_in(device / "identity.key"))
    (device / "state").mkdir()
    claim(device / "state", Owner(swarm=swarm_id(swarm).hex(), name=swarm.name, peer=own_id))
    text = (device / "swarm.toml").read_text()
    for wrong, why in (
        (text.replace("interval_s = 1.0", "interval_s = 2.0"), "belongs to the swarm 'digits'"),
        (text.replace("digits-mlp", "digits-map"), "digits-map"),
        ("name = 3", "swarm.toml"),
    ):
        assert wrong != text
        (device / "swarm.toml").write_text(wrong)
        assert why in found_by_doctor(device, capsys)["daemon"]
    (device / "swarm.toml").write_text(text)
    (device / "identity.key").unlink()
    assert "no such key file" in found_by_doctor(device, capsys)["daemon"]


def test_a_read_only_folder_is_noticed(
    device: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (device / "state").mkdir()
    monkeypatch.setattr("os.access", lambda path, _mode, **_: Path(path).name != "state")  # root may write anywhere
    assert "the disk is read-only" in found_by_doctor(device, capsys)["daemon"]


def test_a_changed_swarm_file_beside_a_running_daemon(
    device: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.control.client.http_get", lambda _socket, _path: msgspec.json.encode(PUBLIC))
    assert mentions(found_by_doctor(device, capsys)["swarm file"], "changed since … started")
