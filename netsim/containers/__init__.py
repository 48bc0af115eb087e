"""Real daemons in containers, on a network with latency, loss, rate limits and partitions.

    router.py        the program that all packets pass, and the requests that change its lines
    home_router.py   the program that is a NAT in front of one device
    compose_file.py  the compose file, and the folders of this machine that containers mount
    plug_ins.py      the user's rules and other plug-ins, mounted or copied
    engine.py        the containers of one run on a Docker engine

Each device is alone in a network 198.18.<n>.0/24 whose gateway is the router. This needs no netem, and only routers get
capabilities. 198.18.0.0/15 is reserved for benchmarks (RFC 2544), so no Internet host uses it. A NAT takes its device's
place in that network, and the device moves to 10.18.<n>.0/24.
"""
