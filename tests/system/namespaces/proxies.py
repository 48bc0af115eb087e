"""Sites whose routers let only their proxy out, and a public server: Squid, nginx and nftables in namespaces.

Only the proxies can resolve the server's name. Each port of a proxy has another policy (`PORTS`).
"""

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from netsim.local_swarm import LocalDaemon
from netsim.namespaces import spaces
from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import HostPlan, Plan, RouterPlan
from peer.net.websocket.tls import self_signed_pem
from tests.system.interop.kubo import Homes

NAME = "swarm.example.org"
PASSWORD = "s3cret/p@ss"
PASSWORD_IN_URL = "s3cret%2Fp%40ss"
IDLE_S = 3
CERTIFICATE_MAKER = Path("/usr/lib/squid/security_file_certgen")
PORTS = {
    "password": 3128,
    "forbids": 3129,
    "opens_tls": 3130,
    "opens_tls_and_forbids": 3131,
    "opens_tls_and_blocks": 3132,
    "opens_tls_and_verifies": 3133,
}

SQUID = """\
{listeners}
auth_param basic program /usr/lib/squid/basic_ncsa_auth {folder}/passwords
auth_param basic children 1
acl users proxy_auth REQUIRED
acl https port 443
http_access deny !https
http_access deny forbids
http_access deny opens_tls_and_forbids
http_access deny password !users
http_access allow all
sslcrtd_program {maker} -s {folder}/certificates -M 4MB
sslcrtd_children 1
acl first_step at_step SslBump1
ssl_bump peek first_step
ssl_bump bump all
sslproxy_cert_error allow !opens_tls_and_verifies
http_upgrade_request_protocols websocket allow !opens_tls_and_blocks
read_timeout {idle_s} seconds
hosts_file {folder}/hosts
dns_nameservers 127.0.0.1
visible_hostname proxy
cache deny all
cache_mem 0
pinger_enable off
shutdown_lifetime 0 seconds
pid_filename none
access_log stdio:{folder}/access.log
cache_log {folder}/cache.log
"""

NGINX = """\
daemon off;
master_process off;
pid {folder}/nginx.pid;
events {{}}
http {{
    access_log off;
    server {{
        listen 443 ssl;
        ssl_certificate {folder}/server.pem;
        ssl_certificate_key {folder}/server.pem;
{location}
    }}
}}
"""

ONLY_THE_PROXY = """\
table ip hospital {{
    chain forward {{
        type filter hook forward priority -10; policy drop;
        ip saddr {proxy} tcp dport 443 accept
        ip daddr {proxy} ct state established accept
        ip saddr {lan} ip daddr {lan} accept
        ip saddr {lan} {verdict}
    }}
}}
"""


def why_not() -> str:
    """Return why the lab cannot run here, or ""."""
    if not CERTIFICATE_MAKER.exists() or shutil.which("nginx") is None:
        return "Squid with TLS or nginx is missing: install the packages squid-openssl and nginx"
    return spaces.why_not()


class Hospitals(Homes):
    """The sites `anna` and `ben`, their proxies, and the public hosts `server` and `home`."""

    def __init__(self, network: LabNetwork, folder: Path) -> None:
        super().__init__(network, folder)
        self.variables: dict[str, dict[str, str]] = {}
        self._programs: dict[str, subprocess.Popen[bytes]] = {}

    def proxy_url(self, site: str, policy: str, credentials: str = "") -> str:
        return f"http://{credentials}{self.network.address(f'{site}-proxy')}:{PORTS[policy]}"

    def run(self, host: str, *words: str, code: int = 0) -> str:
        with mock.patch.dict(os.environ, self.variables.get(host, {})):
            return super().run(host, *words, code=code)

    def start(self, host: str) -> LocalDaemon:
        with mock.patch.dict(os.environ, self.variables.get(host, {})):
            return super().start(host)

    def close_site(self, site: str, verdict: str) -> None:
        """Let only the proxy out. `verdict` is `drop` or `reject`."""
        router = f"{site}-r"
        proxy = self.network.address(f"{site}-proxy")
        rules = ONLY_THE_PROXY.format(proxy=proxy, lan=self.network.layout.lans[router], verdict=verdict)
        self.network.space(router).nft(rules)

    def start_proxy(self, site: str) -> None:
        host = f"{site}-proxy"
        folder = self.folder / host
        if not folder.exists():
            self._configure_squid(folder)
        service = self.network.space(host).name.replace("-", "")  # names its shared memory
        self._start_program(host, max(PORTS.values()), "squid", "-N", "-n", service, "-f", str(folder / "squid.conf"))

    def _configure_squid(self, folder: Path) -> None:
        folder.mkdir()
        (folder / "hosts").write_text(f"{self.network.address('server')} {NAME}\n")
        hashed = spaces.call("openssl", "passwd", "-apr1", PASSWORD)
        (folder / "passwords").write_text(f"anna:{hashed}")
        authority = folder / "authority.pem"
        options = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=Hospital"
        spaces.call("openssl", *options.split(), "-keyout", str(authority), "-out", str(authority))
        spaces.call(str(CERTIFICATE_MAKER), "-c", "-s", str(folder / "certificates"), "-M", "4MB")
        listeners = []
        for policy, port in PORTS.items():
            bump = f"ssl-bump tls-cert={authority} generate-host-certificates=on" if "opens_tls" in policy else ""
            listeners += [f"http_port {port} name={policy} {bump}", f"acl {policy} myportname {policy}"]
        text = SQUID.format(listeners="\n".join(listeners), folder=folder, maker=CERTIFICATE_MAKER, idle_s=IDLE_S)
        (folder / "squid.conf").write_text(text)
        spaces.call("chown", "-R", "proxy", str(folder))

    def proxy_log(self, site: str) -> str:
        """Return Squid's lines about the requests and tunnels that have ended."""
        return (self.folder / f"{site}-proxy" / "access.log").read_text()

    def start_nginx(self, location: str) -> None:
        (self.folder / "server.pem").write_bytes(self_signed_pem([NAME]))
        (self.folder / "nginx.conf").write_text(NGINX.format(folder=self.folder, location=location))
        self._start_program("server", 443, "nginx", "-e", "stderr", "-c", str(self.folder / "nginx.conf"))

    def _start_program(self, host: str, port: int, *command: str) -> None:
        space = self.network.space(host)
        log = self.folder / f"{host}.log"
        with log.open("ab") as file:
            program = self._programs[host] = subprocess.Popen([*space.prefix, *command], stdout=file, stderr=file)

        def is_listening() -> bool:
            assert program.poll() is None, log.read_text()
            return bool(space.run("ss", "-Hltn", f"sport = :{port}"))

        self.wait_for(is_listening, f"{command[0]} listens")

    def stop_program(self, host: str) -> None:
        program = self._programs.pop(host)
        program.terminate()
        program.wait()

    def stop(self) -> None:
        super().stop()
        for program in self._programs.values():
            program.terminate()
        for program in self._programs.values():
            program.wait()


@contextlib.contextmanager
def hospitals(**verdicts: str) -> Iterator[Hospitals]:
    """Run a proxy for each named site. Its router treats all other packets by the verdict."""
    hosts = [HostPlan(name="server"), HostPlan(name="home")]
    for site in verdicts:
        hosts += [HostPlan(name=site, behind=f"{site}-r"), HostPlan(name=f"{site}-proxy", behind=f"{site}-r")]
    plan = Plan(name="hospitals", routers=tuple(RouterPlan(name=f"{site}-r") for site in verdicts), hosts=tuple(hosts))
    with lab(plan) as network, tempfile.TemporaryDirectory(prefix="mur-") as folder:
        Path(folder).chmod(0o755)  # Squid gives up root
        world = Hospitals(network, Path(folder))
        try:
            for site, verdict in verdicts.items():
                world.close_site(site, verdict)
                world.start_proxy(site)
            yield world
            for daemon in world.daemons.values():
                assert "Traceback" not in daemon.log_path.read_text()
        finally:
            world.stop()
