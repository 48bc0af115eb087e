"""The network of a daemon. This file runs before any module that imports libp2p."""

from peer.net.stack.imports import defer_unused

defer_unused()
