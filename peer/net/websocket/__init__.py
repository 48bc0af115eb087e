"""libp2p's WebSocket transport (libp2p specs, websockets/README.md), directly or through an HTTP proxy.

    transport    listens and dials, and remembers why dials have failed; read it first
    dialing      one attempt, directly or through a proxy, with the cause of its failure
    connection   WebSocket frames as a raw connection
    tls          TLS records, and the listener's certificate

The layers are TCP, the proxy's tunnel, TLS, WebSocket, Noise and yamux. Noise proves the peer's id and encrypts end to
end. TLS only makes the connection pass as HTTPS, so a member's certificate is not checked, and a proxy may replace it.

py-libp2p's own WebSocket transport cannot use a proxy.
"""
