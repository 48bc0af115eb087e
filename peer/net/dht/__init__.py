"""A Kademlia DHT among the members.

Read `dht.py` first.
"""
