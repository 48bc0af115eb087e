"""Changes the network of a running compose project, from inside the container of its router.

python3 -m netsim.containers.wires '{"sides": [0, 0, 1, 1]}'          # a partition
python3 -m netsim.containers.wires '{"lines": {"2": {"loss": 0.3}}}'  # the line of device 2, counted from 0
"""

import sys

import msgspec

from netsim.containers.router import FOLDER, LinkChange, send_change

if __name__ == "__main__":
    send_change(FOLDER, msgspec.json.decode(sys.argv[1], type=LinkChange))
