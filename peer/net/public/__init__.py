"""Connects members that have no public address, through the public libp2p network (the one that IPFS uses).

    member     reserves a slot at a public relay ─ writes an encrypted note into the public DHT
    other one  reads the note ─ opens a circuit, some kB ─ punches a hole ─ sends models directly

    notes      the name and the bytes of a note
    dht        the client of the public DHT, and the list of well-known nodes
    network    this device's relay, outside address and notes
    joining    the request of a newcomer

`peer.node.member_search` looks for members. docs/reference/connections.md has the costs, and the data that strangers
see.
"""
