"""Runs clients in threads while servers fail, and records what they observe in a `History`."""

import contextlib
import json
import os
import threading
import uuid
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import cycle
from time import monotonic

from tests.support.e2e.servers import CORE, FAILURES
from tests.support.waiting import eventually
from tests.system.high_availability.history import Access, History, LeaderTerm, Watch

CONFIG_MAPS = f"{CORE}/configmaps"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
REPLICA_SETS = "/apis/apps/v1/namespaces/default/replicasets"
LEASE_SECONDS = 6
RENEW_DEADLINE_SECONDS = 4
"""The renew deadline.

It and LEASE_SECONDS are shorter than client-go's 10 and 15 seconds, so that faults cause leader changes.
"""


def revision_of(obj):
    return int(obj["metadata"]["resourceVersion"])


class Workload:
    def __init__(self, control_plane):
        self.control_plane = control_plane
        self.history = History()
        self.log_breaks = []
        self.failures = defaultdict(list)
        """The time, the server and the error of each failed request, by the name of its client."""
        self.log_lines = self.history.response_times["logs -f"]
        self._writers_end = threading.Event()
        self._end = threading.Event()

    @contextlib.contextmanager
    def running(self):
        control_plane = self.control_plane
        history = self.history
        names = self.control_plane.names
        control_plane.call("", CONFIG_MAPS, "POST", {"metadata": {"name": "counter"}, "data": {"value": "0"}})
        control_plane.call("", LEASES, "POST", {"metadata": {"name": "operator"}, "spec": {}})
        labels = {"app": "empty"}
        template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "none"}]}}
        spec = {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}
        control_plane.call("", REPLICA_SETS, "POST", {"metadata": {"name": "empty"}, "spec": spec})
        with ThreadPoolExecutor(32) as pool:
            try:
                # A writer that is pinned to one server can detect stale reads. Its availability is not
                # checked.
                writers = [pool.submit(self._write, "", [name]) for name in names]
                writers += [
                    pool.submit(self._write, "virtual IP", [""]),
                    pool.submit(self._write, "any server", names),
                ]
                others = [pool.submit(self._watch, names[n:] + names[:n]) for n in range(len(names))]
                others += [pool.submit(self._campaign, name) for name in names]
                others += [
                    pool.submit(each)
                    for each in (
                        self._follow_log,
                        self._use_service,
                        self._use_controller,
                        self._sample_holders,
                    )
                ]
                yield self
                self._writers_end.set()
                for writer in writers:
                    writer.result()
                last = max(history.revisions)
                eventually(
                    lambda: all(
                        watch.expired or max([watch.start, *watch.revisions]) >= last
                        for watch in history.watches
                    ),
                    "the watchers have caught up",
                )
            finally:
                self._writers_end.set()
                self._end.set()
            for other in others:
                other.result()
        history.stored = [
            item["data"]["mark"]
            for item in control_plane.call("", CONFIG_MAPS)["items"]
            if "mark" in item["data"]
        ]

    def _repeat(self, step, servers, pause, timeout=2, end=None, client=""):
        """Call `step` repeatedly until `end` is set, and switch to the next server after a failure."""
        end = end or self._end
        server_cycle = cycle(servers)
        while not end.is_set():
            server = next(server_cycle)
            with contextlib.closing(self.control_plane.connect(server, timeout)) as connection:
                try:
                    while not end.wait(pause):
                        step(connection)
                except FAILURES as error:
                    self.failures[client].append((monotonic(), server, str(error)))

    def _write(self, client, servers):
        history = self.history
        response_times = history.response_times[client] if client else []

        def step(connection):
            started_at = monotonic()
            counter = connection.call(f"{CONFIG_MAPS}/counter")
            value = int(counter["data"]["value"])
            history.reads.append(Access(started_at, monotonic(), value))
            mark = uuid.uuid4().hex
            created = connection.call(
                CONFIG_MAPS, "POST", {"metadata": {"generateName": "w-"}, "data": {"mark": mark}}
            )
            history.created.append(mark)
            history.revisions.append(revision_of(created))
            response_times.append(started_at := monotonic())
            written = connection.call(
                f"{CONFIG_MAPS}/counter", "PUT", counter | {"data": {"value": str(value + 1)}}
            )
            history.increments.append(Access(started_at, monotonic(), value + 1))
            history.revisions.append(revision_of(written))

        response_times.append(monotonic())
        pause = float(os.environ.get("WRITE_PAUSE", "0.3"))
        self._repeat(step, servers, pause, end=self._writers_end, client=client)
        response_times.append(monotonic())

    def _watch(self, servers):
        watch = Watch(0, expired=True)

        def step(connection):
            nonlocal watch
            if watch.expired:
                watch = Watch(revision_of(connection.call(f"{CONFIG_MAPS}?limit=1")))
                self.history.watches.append(watch)
            after = (watch.revisions or [watch.start])[-1]
            with connection.stream(f"{CONFIG_MAPS}?watch=true&resourceVersion={after}") as response:
                while (line := response.readline()).endswith(b"\n"):
                    event = json.loads(line)
                    if event["type"] == "ERROR":
                        watch.expired = event["object"]["code"] == 410
                    else:
                        watch.revisions.append(revision_of(event["object"]))

        self._repeat(step, servers, 0.1, timeout=5)

    def _campaign(self, server):
        """Take part in leader election like client-go, taking a Lease that is unchanged for its duration."""
        seen = None
        since = 0

        def step(connection):
            nonlocal seen, since
            lease = connection.call(f"{LEASES}/operator")
            if (spec := lease.get("spec", {})) != seen:
                seen = spec
                since = monotonic()
            if spec.get("holderIdentity", server) == server or monotonic() > since + LEASE_SECONDS:
                started_at = monotonic()
                now = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}"
                spec = {"holderIdentity": server, "leaseDurationSeconds": LEASE_SECONDS, "renewTime": now}
                connection.call(f"{LEASES}/operator", "PUT", lease | {"spec": spec})
                self.history.leader_terms["the operator"].append(
                    LeaderTerm(monotonic(), started_at + RENEW_DEADLINE_SECONDS, server)
                )

        self._repeat(step, [server], 0.5)

    def _follow_log(self):
        def step(connection):
            with connection.stream(f"{CORE}/pods/node1/log?follow=true&tailLines=1") as response:
                try:
                    while response.readline() and not self._end.is_set():
                        self.log_lines.append(monotonic())
                finally:
                    if not self._end.is_set():
                        self.log_breaks.append(monotonic())

        self._repeat(step, [""], 0.5, timeout=5)

    def _use_service(self):
        response_times = self.history.response_times["Service"]
        response_times.append(monotonic())
        while not self._end.wait(0.5):
            with contextlib.suppress(*FAILURES):
                self.control_plane.ask_service()
                response_times.append(monotonic())
        response_times.append(monotonic())

    def _use_controller(self):
        """Update a ReplicaSet each time its controller has observed the previous update."""
        response_times = self.history.response_times["controllers"]
        seen = 0

        def step(connection):
            nonlocal seen
            found = connection.call(f"{REPLICA_SETS}/empty")
            if (generation := found["metadata"]["generation"]) == found["status"].get("observedGeneration"):
                if seen != (seen := generation):
                    response_times.append(monotonic())
                found["spec"]["minReadySeconds"] = generation
                connection.call(f"{REPLICA_SETS}/empty", "PUT", found)

        response_times.append(monotonic())
        self._repeat(step, self.control_plane.names, 0.4)
        response_times.append(monotonic())

    def _sample_holders(self):
        before = []
        since = 0
        while not self._end.wait(0.1):
            now = monotonic()
            holders = self.control_plane.holders()
            self.history.leader_terms["the virtual IP"] += [
                LeaderTerm(since, now, name) for name in holders if name in before
            ]
            before = holders
            since = monotonic()
