"""The floods with which a user who can edit one namespace tries to fill the server's memory.

Each flood checks that the server has accepted its requests, so that it cannot pass by being malformed.
"""

import base64
import http.client
import json
import ssl
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial

from edgekube.lab.lab import PROGRAM
from tests.support.e2e.harness import running_lab
from tests.support.waiting import eventually

PROTOBUF = "application/vnd.kubernetes.protobuf"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"
MEGABYTE = "x" * 10**6
MANY_KEYS = {f"k{number}": "ab" for number in range(19_000)}
LABELS = {"owner": "helm"}
"""This label lets objects exceed the limit of their namespace."""
LATE_PROGRAM = ("sh", "-c", 'sleep 5; exec "$@"', "sh", *PROGRAM)
"""The server reads its memory limit when it starts, and the lab sets the limit just after the boot."""


@dataclass(frozen=True, kw_only=True)
class Attacker:
    """A client that opens a new connection for each request."""

    connect: Callable[[], http.client.HTTPConnection]
    token: str
    namespace: str

    def start(self, stack, method, path, body=None, **headers):
        """Send a request, and return its connection, which stays open until `stack` is closed."""
        connection = stack.enter_context(closing(self.connect()))
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        headers["Authorization"] = f"Bearer {self.token}"
        headers["Content-Type"] = "application/merge-patch+json" if method == "PATCH" else "application/json"
        url = f"/api/v1/namespaces/{self.namespace}/{path}"
        connection.request(method, url, None if body is None else json.dumps(body), headers)
        return connection

    def call(self, method, path, body=None):
        """Return the status and the start of the body. The status is 0 if the connection was closed."""
        with suppress(OSError, http.client.HTTPException), ExitStack() as stack:
            response = self.start(stack, method, path, body).getresponse()
            return response.status, response.read(1 << 16).decode()
        return 0, ""

    def repeat(self, count, method, path, body, *, threads):
        """Send a request many times, and count the statuses."""
        with ThreadPoolExecutor(threads) as pool:
            return Counter(pool.map(lambda _: self.call(method, path, body)[0], range(count)))

    def leave_unread(self, count, method, path, **headers):
        """Send many requests at once, and read only the headers of their responses."""
        statuses = Counter()
        with ExitStack() as stack:
            connections = []
            for _ in range(count):
                with suppress(OSError):
                    connections.append(self.start(stack, method, path, **headers))
            for connection in connections:
                with suppress(OSError, http.client.HTTPException):
                    statuses[stack.enter_context(connection.getresponse()).status] += 1
            time.sleep(2)
        assert statuses[200], (path, headers, statuses)

    def replace_config_maps(self, count, data):
        """Delete the ConfigMaps of earlier floods, and create new ones that are named m0, m1 and so on."""
        assert self.call("DELETE", "configmaps?labelSelector=owner")[0] == 200
        for number in range(count):
            body = {"metadata": {"name": f"m{number}", "labels": LABELS}, "data": data}
            status, text = self.call("POST", "configmaps", body)
            assert status == 201, text


@contextmanager
def lab_with_small_servers(directory, *, servers):
    """Run a lab with one node, whose servers each have 512 MiB and a slow card."""
    with running_lab(directory, name="ek-small", nodes=1, servers=servers) as cluster:
        lab = cluster.lab
        for server in lab.servers:
            lab.power(server, "off")
            lab.limits(server, "on")
            lab.programs[server] = LATE_PROGRAM
        for server in lab.servers:
            lab.power(server, "on")
        eventually(lambda: lab.ready("node1"), "the servers have restarted", seconds=180)
        yield cluster


def create_attacker(cluster):
    """Create a restricted namespace, and return a user who can edit it."""
    kubectl = partial(cluster.kubectl, "-n", "flood")
    kubectl("create", "namespace", "flood")
    kubectl("label", "namespace", "flood", "pod-security.kubernetes.io/enforce=restricted")
    kubectl("create", "serviceaccount", "user")
    kubectl("create", "rolebinding", "user", "--clusterrole=edit", "--serviceaccount=flood:user")
    view = cluster.json("config", "view", "--raw", "--minify")["clusters"][0]["cluster"]
    context = ssl.create_default_context(cadata=base64.b64decode(view["certificate-authority-data"]).decode())
    port = cluster.lab.options.port
    return Attacker(
        connect=partial(http.client.HTTPSConnection, "127.0.0.1", port, context=context, timeout=120),
        token=kubectl("create", "token", "user").strip(),
        namespace="flood",
    )


def unread_lists(attacker):
    attacker.replace_config_maps(40, {"a": MEGABYTE})
    for accept in (PROTOBUF, TABLE, "application/json", "application/yaml"):
        attacker.leave_unread(24, "GET", "configmaps?includeObject=Object", accept=accept)
    attacker.leave_unread(24, "GET", "configmaps", accept=PROTOBUF, accept_encoding="gzip")


def unread_deletions_and_objects(attacker):
    attacker.replace_config_maps(40, {"a": MEGABYTE})
    attacker.leave_unread(24, "DELETE", "configmaps?dryRun=All")
    attacker.leave_unread(200, "GET", "configmaps/m0", accept=PROTOBUF)


def unread_initial_events(attacker):
    attacker.replace_config_maps(40, {"a": MEGABYTE})
    for accept in (PROTOBUF, TABLE, "application/json"):
        attacker.leave_unread(200, "GET", "configmaps?watch=true&includeObject=Object", accept=accept)


def updates_behind_stalled_watches(attacker):
    attacker.replace_config_maps(16, {"a": MEGABYTE})
    with ExitStack() as stack:
        for path in (f"configmaps/m{number}" for number in range(16)):
            attacker.start(stack, "GET", f"{path}?watch=true")
            for version in range(28):
                assert attacker.call("PATCH", path, {"data": {"b": str(version)}})[0] == 200


def small_patches_of_a_large_object(attacker):
    attacker.replace_config_maps(1, MANY_KEYS)
    assert attacker.repeat(80, "PATCH", "configmaps/m0?dryRun=All", {"data": {"a": ""}}, threads=80)[200]


def bodies_that_expand(attacker):
    body = {"metadata": {"name": "expands"}, "unknown": [{"a": {"a": {"a": {}}}}] * 29_000}
    assert attacker.repeat(32, "POST", "configmaps?dryRun=All", body, threads=16)[201]


def objects_with_many_keys(attacker):
    body = {"metadata": {"generateName": "m", "labels": LABELS, "annotations": MANY_KEYS}}
    assert attacker.repeat(24, "POST", "configmaps", body, threads=4).keys() >= {201, 403}
    attacker.replace_config_maps(0, {})


def large_events(attacker):
    for number in range(150):
        body = {
            "metadata": {"generateName": "e"},
            "involvedObject": {"namespace": attacker.namespace},
            "reason": f"{number}{MEGABYTE}\N{GRINNING FACE}",
        }
        status, text = attacker.call("POST", "events", body)
        assert status == 201, text


def a_million_replicas(attacker):
    context = {
        "runAsNonRoot": True,
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    container = {"name": "a", "image": "a", "args": ["ab"] * 3000, "securityContext": context}
    spec = {"nodeSelector": {"no": "where"}, "containers": [container]}
    template = {"metadata": {"labels": {"app": "many"}}, "spec": spec}
    body = {"metadata": {"name": "many"}, "spec": {"replicas": 10**6, "template": template}}
    assert attacker.call("POST", "replicationcontrollers", body)[0] == 201
    eventually(
        lambda: "is full" in attacker.call("GET", "replicationcontrollers/many")[1],
        "the namespace has no room for more pods",
        seconds=300,
    )
    assert attacker.call("DELETE", "replicationcontrollers/many?propagationPolicy=Background")[0] == 200


FLOODS = (
    unread_lists,
    unread_deletions_and_objects,
    unread_initial_events,
    updates_behind_stalled_watches,
    small_patches_of_a_large_object,
    bodies_that_expand,
    objects_with_many_keys,
    large_events,
    a_million_replicas,
)
