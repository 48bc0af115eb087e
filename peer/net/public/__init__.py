"""Connects members that have no public address, through the public libp2p network (the one that IPFS uses).

    member     reserves a slot at a public relay ─ writes an encrypted note into the public DHT
    other one  reads the note ─ opens a circuit, some kB ─ punches a hole ─ sends models directly

    notes      the name and the bytes of a note
    dht        the client of the public DHT, and the list of well-known nodes
    network    this device's relay, outside address and notes
    joining    the request of a newcomer

`peer.node.member_search` looks for members. docs/training/network.md lists the data that strangers see.

Volunteers run the public nodes. So a device limits its reservations and notes (`network`), its lookups
(`peer.node.member_search`) and its circuits (`peer.core.routing.relaying`). It neither stores records nor relays for
IPFS. A device that listens only on loopback never contacts the public network. Tickets pass on the first three of
`discovery.public_nodes`.

tests/system/interop/test_kubo.py measures the time and the traffic with kubo nodes in a closed lab.
"""
