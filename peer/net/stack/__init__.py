"""Subclasses that make py-libp2p 0.8.1 safe for a daemon. Each file names the library code that it replaces, and why.

    host             protocol handlers and identify
    swarm            the table of connections: limits, dials, cleanup
    connection       one connection and its stream handlers; the interface that yamux and QUIC implement
    tcp              sockets, and dials from the listening port
    upgrader         multistream-select and Noise: from a raw connection to a multiplexed one
    yamux            the multiplexer for TCP and relays, with `yamux_stream`
    quic             QUIC endpoints, with `quic_connection`, `quic_stream` and `quic_tls`
    imports          keeps the unused parts of the library from loading

The library is never patched in place. Only the levels of its loggers are changed.
"""

import logging


def quiet_loggers() -> None:
    """Silence the library's loggers, which report every rejected stranger at WARNING or ERROR.

    `FaultLog` counts these faults instead, and logs each one once.
    """
    logging.getLogger("libp2p").setLevel(logging.CRITICAL)
