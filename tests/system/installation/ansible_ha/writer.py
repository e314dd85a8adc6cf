"""Creates five ConfigMaps per second until standard input is closed.

The arguments are server addresses. After a failed write, the program switches to the next server. At the end,
it prints the created names and the longest gap between writes as JSON.
"""

import contextlib
import json
import select
import sys
import time
from collections import deque
from itertools import pairwise
from pathlib import Path

from edgekube.client import kubeconfig
from edgekube.client.rest import RestClient
from edgekube.lib.errors import EdgekubeError

CONFIG_MAPS_PATH = "/api/v1/namespaces/default/configmaps"


def main() -> None:
    config = kubeconfig.load((Path.home() / ".kube/config",))
    clients = deque(
        RestClient(config._replace(server=f"https://{host}:6443"), seconds=2) for host in sys.argv[1:]
    )
    names = []
    times = [time.monotonic()]
    while not select.select([sys.stdin], [], [], 0.2)[0]:
        with contextlib.suppress(EdgekubeError):
            names.append(
                clients[0].send("POST", CONFIG_MAPS_PATH, {"metadata": {"generateName": "w-"}})["metadata"][
                    "name"
                ]
            )
            times.append(time.monotonic())
            continue
        clients.rotate()
    gap = max(later - earlier for earlier, later in pairwise([*times, time.monotonic()]))
    print(json.dumps({"names": names, "longest_gap": gap}))


if __name__ == "__main__":
    main()
