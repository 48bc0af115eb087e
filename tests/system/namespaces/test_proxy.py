"""Sites that can only dial out through Squid, by the commands that users type.

Skipped, with the reason, without root, Squid or nginx.
"""

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from peer.cli.main import EXIT_FAILED
from peer.config.template import change_setting
from peer.identity import peer_id_of, public_key_in
from tests.manual import blocks
from tests.system.namespaces.proxies import IDLE_S, NAME, PASSWORD_IN_URL, Hospitals, hospitals, why_not
from tests.wording import mentions

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]

ANNOUNCED = f"/dns4/{NAME}/tcp/443/tls/ws"
CREDENTIALS = f"anna:{PASSWORD_IN_URL}@"


@pytest.fixture(autouse=True)
def _needs_squid() -> None:
    if reason := why_not():
        pytest.skip(reason)


def write_settings(world: Hospitals, host: str, text: str) -> None:
    (world.folder / host).mkdir()
    (world.folder / host / "peer.toml").write_text(text)


def join(world: Hospitals, host: str, ticket: str, *options: str, code: int = 0) -> str:
    return world.run(host, "join", ticket, world.place(host), "-y", "--no-run", *options, code=code)


def found_behind_a_proxy(world: Hospitals) -> None:
    """Anna founds the swarm. The server cannot dial her, so she dials the server while it joins."""
    world.run("anna", "swarm", "new", world.place("anna"), "-y", "--param", "hidden=1024")  # a model of 300 kB
    for key, value in (("interval_s", 1), ("total", 0), ("patience", 0)):
        change_setting(world.folder / "anna" / "swarm.toml", "rounds", key, value)
    ticket = world.ticket("anna")
    write_settings(world, "server", f'[net]\nannounce = ["{ANNOUNCED}"]\n')
    key = world.folder / "server" / "identity.key"
    with ThreadPoolExecutor() as pool:
        joining = pool.submit(join, world, "server", ticket, "--no-train", "--listen", "/ip4/127.0.0.1/tcp/8080/ws")
        world.wait_for(key.exists, "the server's key")
        address = f"{ANNOUNCED}/p2p/{peer_id_of(public_key_in(key))}"
        change_setting(world.folder / "anna" / "peer.toml", "swarm", "bootstrap", [address])
        world.start("anna")
        assert f"add {address} to its swarm.bootstrap" in joining.result()
    world.start("server")


@pytest.mark.slow
def test_two_sites_behind_two_proxies_train_through_one_relay() -> None:
    with hospitals(anna="drop", ben="reject") as world:
        (location,) = blocks("docs/training/network.md", "nginx")
        world.start_nginx(location)
        world.variables["anna"] = {"HTTPS_PROXY": world.proxy_url("anna", "password", CREDENTIALS)}
        found_behind_a_proxy(world)
        world.wait_for(lambda: world.reach("anna").relays, "anna's reservation")

        write_settings(world, "ben", f'[net]\nproxy = "{world.proxy_url("ben", "opens_tls")}"\n')
        join(world, "ben", world.ticket("anna"))
        world.start("ben")
        world.wait_for_models("anna", "ben")
        assert world.paths("anna") == world.paths("ben") == ["relayed"]
        assert world.reach("server").relayed_bytes > 600_000
        assert world.network.bytes_between("anna", "ben") == 0
        assert mentions(world.run("anna", "doctor", world.place("anna")), "reaches 1 peer through the proxy")

        for site in ("anna", "ben"):
            world.stop_program(f"{site}-proxy")
        assert f"GET https://{NAME}/" in world.proxy_log("ben"), "this proxy has read the request inside TLS"
        world.wait_for(lambda: world.paths("anna") != ["relayed"] != world.paths("ben"), "the link ends")
        for site in ("anna", "ben"):
            world.start_proxy(site)
        world.wait_for_models("anna", "ben")

        logs = {site: world.proxy_log(site) for site in ("anna", "ben")}
        for daemon in world.daemons.values():  # only frozen daemons are idle
            daemon.freeze()
        time.sleep(IDLE_S)
        world.wait_for(lambda: all(world.proxy_log(site) != logs[site] for site in logs), "the idle time-out")
        for daemon in world.daemons.values():
            daemon.thaw()
        world.wait_for_models("anna", "ben")
        world.wait_for_models("anna", "ben")

        shown = world.run("anna", "status", world.place("anna"), "--all")
        shown += world.run("anna", "status", world.place("anna"), "--json")
        assert world.reach("anna").proxy in shown
        assert "s3cret" not in shown + world.daemons["anna"].log_path.read_text()


@pytest.mark.slow
def test_join_and_doctor_name_the_cause() -> None:
    with hospitals(anna="reject") as world:
        listen = ("--listen", "/ip4/0.0.0.0/tcp/443/tls/ws", "--listen", "/ip4/0.0.0.0/tcp/4001")
        world.run("server", "swarm", "new", world.place("server"), "-y", "--no-train", *listen)
        change_setting(world.folder / "server" / "peer.toml", "net", "announce", [ANNOUNCED])
        world.start("server")
        ticket = world.ticket("server", "--uses", "2")
        refusals = {
            world.proxy_url("anna", "password"): "wants a password",
            world.proxy_url("anna", "password", "anna:s3cret@"): "rejects the user or the password",
            world.proxy_url("anna", "forbids"): f"forbids the host {NAME}:443",
            world.proxy_url("anna", "opens_tls_and_forbids"): f"forbids the host {NAME}:443",
            world.proxy_url("anna", "opens_tls_and_blocks"): "blocks WebSockets",
            world.proxy_url("anna", "opens_tls_and_verifies"): "rejects the certificate",
        }
        for url, cause in refusals.items():
            world.variables["anna"] = {"HTTPS_PROXY": url}
            said = join(world, "anna", ticket, "--no-train", code=EXIT_FAILED)
            assert cause in said
            assert "s3cret" not in said
            assert "trying for" not in said, "each attempt with a wrong password may count towards a lockout"

        working = world.proxy_url("anna", "password", CREDENTIALS)
        world.variables["anna"] = {"HTTPS_PROXY": working}
        join(world, "anna", ticket, "--no-train")

        def diagnosis(**variables: str) -> str:
            world.variables["anna"] = variables
            report = json.loads(world.run("anna", "doctor", world.place("anna"), "--json", code=1))
            return " ".join(finding["says"] for finding in report["findings"] if finding["topic"] == "proxy")

        assert diagnosis(HTTPS_PROXY=working) == ""
        assert "No proxy is set" in diagnosis()
        assert "excludes" in diagnosis(HTTPS_PROXY=working, NO_PROXY=".example.org")
        assert "blocks WebSockets" in diagnosis(HTTPS_PROXY=world.proxy_url("anna", "opens_tls_and_blocks"))

        world.variables["anna"] = {"HTTPS_PROXY": world.proxy_url("anna", "password")}
        world.start("anna")
        world.wait_for(lambda: world.reach("anna").obstacle, "the daemon's first dial")
        assert "wants a password" in diagnosis(), "the daemon's proxy counts, and not that of the shell"
        world.daemons.pop("anna").cut_power()

        world.daemons.pop("server").cut_power()
        assert f"no member answers at {NAME}:443" in diagnosis(HTTPS_PROXY=working)
        only_tcp = [f"/ip4/{world.network.address('server')}/tcp/4001"]
        change_setting(world.folder / "anna" / "peer.toml", "swarm", "bootstrap", only_tcp)
        assert "has no WebSocket address" in diagnosis(HTTPS_PROXY=working)
