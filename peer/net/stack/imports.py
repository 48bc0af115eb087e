"""Finds our copy of py-libp2p, and imports only those parts of it that a daemon uses.

The library's packages import all their modules: each transport, three HTTP clients, a DNS resolver and a second DHT.
After `defer_unused`, each module in `DEFERRED` runs only when a name from it is used. So `pyproject.toml` requires
only the packages of the used parts. `tests/net/stack/test_libp2p_imports.py` fails if a daemon loads an unused one.

The hook changes imports in the whole process. `peer.net` installs it, because libp2p cannot be imported otherwise.
"""

import importlib
import logging
import sys
from collections.abc import Callable, Sequence
from functools import cached_property
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType, SimpleNamespace
from typing import Any

DEFERRED: dict[str, tuple[str, ...]] = {
    "cbor2": (),
    "Crypto.Cipher.Salsa20": (),
    "Crypto.Hash.SHA256": (),
    "Crypto.PublicKey.RSA": ("RsaKey",),
    "Crypto.Signature.pkcs1_15": (),
    "dns.asyncresolver": (),  # only the public network needs this, RSA and cbor2
    "libp2p": (),
    "libp2p.crypto.ecc": ("ECCPublicKey",),  # this and the next one need fastecdsa, and only secio uses them
    "libp2p.crypto.key_exchange": ("create_ephemeral_key_pair",),
    "libp2p.crypto.secp256k1": ("Secp256k1PrivateKey", "Secp256k1PublicKey"),  # needs coincurve
    "libp2p.discovery.mdns": (),
    "libp2p.discovery.mdns.mdns": ("MDNSDiscovery", "create_mdns_discovery"),
    "libp2p.kad_dht": (),
    "libp2p.relay": (),
    "libp2p.relay.circuit_v2": (),
    "libp2p.security": (),
    "libp2p.security.tls": (),
    "libp2p.security.tls.autotls.acme": ("ACMEClient", "compute_b36_peer_id"),
    "libp2p.security.tls.autotls.broker": ("BrokerClient",),
    "libp2p.transport": (),
    "multiaddr.resolvers": ("DNSResolver",),
    "zeroconf": (),  # a daemon uses only its packets, and not its server
}
"""Module -> the names that the library imports from it but a daemon never calls. These names get stand-ins."""


def use_bundled() -> None:
    """Import libp2p from the copy in our wheel (`deploy/bundle.py`), unless the process has loaded another one."""
    if "libp2p" not in sys.modules and (spec := PathFinder.find_spec("murmuration_bundled")):
        sys.path[1:1] = spec.submodule_search_locations or ()  # programs expect their own folder first


def defer_unused() -> None:
    """Defer the modules in `DEFERRED` from now on. This has no effect if the library is already loaded."""
    if "libp2p" not in sys.modules and not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())
        logging.getLogger("libp2p").propagate = False  # as the library's `__init__` does


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name in DEFERRED else None
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _Loader(name, spec.loader.path)
        return spec


class _Loader(SourceFileLoader):
    """Gives a module a `__getattr__` (PEP 562) that runs its code when a name is missing."""

    def exec_module(self, module: ModuleType) -> None:
        names, run = vars(module), super().exec_module

        def real(name: str) -> Any:
            if names.pop("__getattr__", None) is not None:
                run(module)
            return getattr(module, name)

        def missing(name: str) -> Any:
            if name in DEFERRED[self.name]:
                return _stand_in(name, real)
            is_probe = name.startswith("__") and name not in ("__all__", "__version__")
            if is_probe or PathFinder.find_spec(name, names.get("__path__", [])):  # Python then imports this submodule
                raise AttributeError(f"module {self.name!r} has no attribute {name!r}")
            return real(name)

        names["__getattr__"] = missing


def _stand_in(name: str, real: Callable[[str], Any]) -> Any:
    """Return what the library gets for a name in `DEFERRED`. `real` runs the module, and returns the original."""
    if name == "DNSResolver":
        return _Resolver
    if name == "Secp256k1PublicKey":
        from peer.net.stack.secp256k1 import Secp256k1PublicKey  # here: it imports the library

        return Secp256k1PublicKey
    if name == "Secp256k1PrivateKey":
        return SimpleNamespace(from_bytes=lambda data: real(name).from_bytes(data))
    return lambda *args, **kwargs: real(name)(*args, **kwargs)


class _Resolver:
    """Replaces the `DNSResolver` that each swarm of the library creates, and creates it on first use."""

    @cached_property
    def _real(self) -> Any:
        return importlib.import_module("multiaddr.resolvers.dns").DNSResolver()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)
