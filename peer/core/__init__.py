"""The decisions of all protocols, without I/O, so that daemon and simulator run the same code.

Read `interface.py` first, then `rounds/exchange.py`. `wire.py` lists the messages of each kind of stream.
"""
