"""The network of a daemon: encrypted streams, links to members, NATs, discovery and the transfer of files.

Read `transport.py` first, then `links.py`. This file runs before any module that imports libp2p.
"""

from peer.net.stack.imports import defer_unused, use_bundled

use_bundled()
defer_unused()
