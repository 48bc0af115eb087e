"""The path under which the manual of earlier releases names `ScriptSession`."""

from peer.script.session import ScriptSession

__all__ = ["ScriptSession"]
