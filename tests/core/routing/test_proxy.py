"""Proxies and WebSocket addresses as people write them."""

import pytest

from peer.core.routing.addresses import WebSocketAddress, endpoint_of, websocket_of
from peer.core.routing.proxy import Proxy, ProxyConfig, parse_proxy, without_password


@pytest.mark.parametrize(
    ("url", "proxy"),
    [
        ("proxy:3128", Proxy("proxy", 3128)),
        ("HTTP://proxy/", Proxy("proxy", 80)),
        ("https://[::1]", Proxy("::1", 443, is_secure=True)),
        ("http://ada:s3cret%40@proxy:3128", Proxy("proxy", 3128, credentials="ada:s3cret@")),
        ("http://CLINIC\\ada:s3cret@/#:@proxy:3128", Proxy("proxy", 3128, credentials="CLINIC\\ada:s3cret@/#:")),
    ],
)
def test_a_url_is_parsed_and_its_password_is_never_shown(url: str, proxy: Proxy) -> None:
    assert parse_proxy(url) == proxy
    assert "s3cret" not in f"{proxy} {proxy!r} {ProxyConfig(url)!r} {ProxyConfig(url).name} {without_password(url)}"


@pytest.mark.parametrize("url", ["socks5://ada:s3cret@proxy:1080", "http://ada:s3cret@proxy:0", "http://ada:s3cret"])
def test_the_error_for_a_bad_url_has_no_password(url: str) -> None:
    with pytest.raises(ValueError, match=r"(?i)port") as caught:
        parse_proxy(url)
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    ("no_proxy", "excluded", "included"),
    [
        ("localhost, .example.org", "Swarm.Example.org", "badexample.org"),
        ("example.org:443,example.com:80", "example.org", "example.com"),
        ("10.0.0.0/8", "10.1.2.3", "11.1.2.3"),
        ("[::1]", "::1", "::2"),
    ],
)
def test_no_proxy(no_proxy: str, excluded: str, included: str) -> None:
    config = ProxyConfig.from_environment({"HTTPS_PROXY": "proxy:3128", "NO_PROXY": no_proxy})
    assert config.excludes(excluded, 443)
    assert not config.excludes(included, 443)


def test_websocket_addresses() -> None:
    assert websocket_of("/dns4/a.org/tcp/443/wss") == WebSocketAddress("a.org", 443, True, "a.org", "/")
    named = websocket_of("/ip4/10.0.0.1/tcp/443/tls/sni/a.org/ws/http-path/x%0D%0Ay")
    assert named == WebSocketAddress("10.0.0.1", 443, True, "a.org", "/x%0D%0Ay")
    assert websocket_of("/dns4/a.org\r\nHost: b/tcp/443/tls/ws") is None
    assert endpoint_of("/ip4/10.0.0.1/tcp/443/tls/ws") is None, "it is neither punched nor dialed back"


@pytest.mark.parametrize("name", ["ALL_PROXY", "all_proxy"])
def test_all_proxy_counts_unless_https_proxy_is_set(name):
    assert ProxyConfig.from_environment({name: "all:1", "HTTPS_PROXY": ""}).name == "all:1"
    assert ProxyConfig.from_environment({name: "all:1", "HTTPS_PROXY": "https:2"}).name == "https:2"
