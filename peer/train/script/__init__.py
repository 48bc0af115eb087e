"""Keeps a released import path. The code for scripts is in `peer.script`."""
