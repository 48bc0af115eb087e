"""The HTTP proxy of a device: its address, the hosts that bypass it, and the causes of failed dials.

A proxy's URL may contain a password. No error and no `repr` in this file shows it.
"""

import ipaddress
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal
from urllib.parse import unquote

import msgspec

DEFAULT_PORTS = {"http": 80, "https": 443}
URL_FORM = "http://HOST:PORT or http://USER:PASSWORD@HOST:PORT"

_URL = re.compile(
    r"(?:(?P<scheme>[A-Za-z0-9]+)://)?"
    r"(?:(?P<user>[^:]*)(?P<secret>:.*)?@)?"  # people do not always escape the `@`, `/` or `#` in a password
    r"(?P<host>[A-Za-z0-9_-]{1,63}(?:\.[A-Za-z0-9_-]{1,63})*\.?|\[[0-9A-Fa-f:.]+\])"
    r"(?::(?P<port>[0-9]{1,5}))?/?"
)


@dataclass(frozen=True)
class Proxy:
    """A proxy that opens tunnels by CONNECT. `is_secure` means that the connection to the proxy itself uses TLS."""

    host: str
    port: int
    is_secure: bool = False
    credentials: str = field(default="", repr=False)  # USER:PASSWORD

    def __str__(self) -> str:
        return authority(self.host, self.port)


def authority(host: str, port: int) -> str:
    """Return HOST:PORT as HTTP writes it."""
    if ":" in host:
        return f"[{host}]:{port}"
    return f"{host}:{port}"


def parse_proxy(url: str) -> Proxy:
    """Parse a proxy's URL, whose scheme is optional. Raises `ValueError`."""
    found = _URL.fullmatch(url.strip())
    if found is None:
        raise ValueError(f"write {URL_FORM}")
    scheme = (found["scheme"] or "http").lower()
    if scheme not in DEFAULT_PORTS:
        raise ValueError(f"only HTTP proxies are supported; write {URL_FORM}")
    port = int(found["port"] or DEFAULT_PORTS[scheme])
    if not 0 < port <= 65_535:
        raise ValueError("the port must be from 1 to 65535")
    credentials = ""
    if found["user"]:
        credentials = unquote(found["user"] + (found["secret"] or ":"), errors="surrogateescape")
    return Proxy(found["host"].strip("[]"), port, scheme == "https", credentials)


def without_password(url: str) -> str:
    """Return a proxy's URL without its password. The user's name stays."""
    found = _URL.fullmatch(url.strip())
    if found is None or not found["secret"]:
        return url
    return found.string[: found.start("secret")] + found.string[found.end("secret") :]


@dataclass(frozen=True)
class ProxyConfig:
    """The proxy as the user has written it. It is parsed at a dial, so an unusable variable stops no daemon."""

    url: str = field(default="", repr=False)  # empty: no proxy
    no_proxy: str = ""

    @classmethod
    def from_environment(cls, variables: Mapping[str, str]) -> ProxyConfig:
        """Read `HTTPS_PROXY`, or else `ALL_PROXY`, and `NO_PROXY`. As in curl, names in lower case have priority."""
        urls = map(variables.get, ("https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"))
        url = next(filter(None, urls), "")
        no_proxy = variables.get("no_proxy") or variables.get("NO_PROXY", "")
        return cls(url.strip(), no_proxy)

    @property
    def name(self) -> str:
        """HOST:PORT of the proxy, or "" if there is no usable one."""
        try:
            return str(parse_proxy(self.url))
        except ValueError:
            return ""

    def excludes(self, host: str, port: int) -> bool:
        """Return whether `no_proxy` covers a host: by `*`, its name or a parent domain, its IP or a network."""
        entries = self.no_proxy.lower().replace(",", " ").split()
        return any(_covers(entry.removesuffix(f":{port}"), host.lower().rstrip(".")) for entry in entries)


def _covers(entry: str, host: str) -> bool:
    if entry == "*":
        return True
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry.strip("[]"), strict=False)
    except ValueError:
        domain = entry.lstrip("*").strip(".")
        return host == domain or host.endswith(f".{domain}")


DialCause = Literal[
    "no_proxy",
    "excluded",
    "bad_proxy",
    "proxy_offline",
    "password_needed",
    "password_rejected",
    "host_forbidden",
    "certificate_rejected",
    "websockets_blocked",
    "no_upgrade",
    "member_offline",
    "no_address",
]

_SETTING = "HTTPS_PROXY, or net.proxy in peer.toml,"
EXPLANATIONS: dict[DialCause, tuple[str, str]] = {
    "no_proxy": (
        "No proxy is set, and {target} does not answer directly ({detail}).",
        f"If this network has a proxy, set {_SETTING} to http://HOST:PORT. Otherwise check that the member is running.",
    ),
    "excluded": (
        "NO_PROXY or net.no_proxy excludes {target} from the proxy, and it does not answer directly ({detail}).",
        "Remove the host from that list, or check that the member is running.",
    ),
    "bad_proxy": ("HTTPS_PROXY or ALL_PROXY is unusable: {detail}.", "Correct it, or set net.proxy in peer.toml."),
    "proxy_offline": (
        "The proxy {proxy} does not answer ({detail}).",
        f"Check that {_SETTING} has the right host and port.",
    ),
    "password_needed": (
        "The proxy {proxy} wants a password ({detail}).",
        f"Set {_SETTING} to http://USER:PASSWORD@{{proxy}}.",
    ),
    "password_rejected": (
        "The proxy {proxy} rejects the user or the password ({detail}).",
        f"Correct them in {_SETTING} and write a % in them as %25.",
    ),
    "host_forbidden": (
        "The proxy {proxy} forbids the host {target} ({detail}).",
        "Ask your IT department to allow this host and port.",
    ),
    "certificate_rejected": (
        "The proxy {proxy} opens TLS, and rejects the certificate of {target} ({detail}).",
        "Ask your IT department to exempt this host from TLS inspection, or give the member a trusted certificate "
        "(net.tls_certificate).",
    ),
    "websockets_blocked": (
        "The proxy {proxy} blocks WebSockets to {target} ({detail}).",
        "Ask your IT department to allow WebSockets to this host. A web server in front of the member must pass them "
        "on too.",
    ),
    "no_upgrade": (
        "{target} answers, but not with a WebSocket ({detail}).",
        "Check that the member is running, and that a web server in front of it passes WebSockets on.",
    ),
    "member_offline": (
        "The proxy {proxy} works, but no member answers at {target} ({detail}).",
        "Check that the member is running and listens at this address, and that its firewall allows the port.",
    ),
    "no_address": (
        "The member has no WebSocket address, and only such an address can be dialed through a proxy.",
        "If this network allows only the proxy, add /ip4/0.0.0.0/tcp/443/tls/ws to net.listen of a member with a "
        "public address. Then restart it, and use its new address or a new ticket.",
    ),
}
"""What is wrong, and what to do."""

REFUSALS = ("password_needed", "password_rejected", "host_forbidden", "certificate_rejected", "websockets_blocked")


class DialObstacle(msgspec.Struct, frozen=True):
    """Why a member cannot be reached by WebSocket. `target` and `proxy` are HOST:PORT."""

    cause: DialCause
    target: str = ""
    proxy: str = ""
    detail: str = ""

    @property
    def says(self) -> str:
        return EXPLANATIONS[self.cause][0].format(target=self.target, proxy=self.proxy, detail=self.detail)

    @property
    def advice(self) -> str:
        return EXPLANATIONS[self.cause][1].format(proxy=self.proxy)

    @property
    def is_refusal(self) -> bool:
        """Whether the proxy has refused, so that another attempt would fail too."""
        return self.cause in REFUSALS
