"""The clients that run while servers fail, each in a thread; they write what they see into a History."""

import contextlib
import json
import os
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import cycle
from time import monotonic

from tests.support.e2e.servers import CORE, FAILURES
from tests.support.waiting import eventually
from tests.system.high_availability.history import Access, History, Reign, Watch

MAPS = f"{CORE}/configmaps"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
SETS = "/apis/apps/v1/namespaces/default/replicasets"
LEASE_SECONDS = 6
RENEW_DEADLINE = 4
"""Shorter than client-go's 15 and 10, so that faults make the operator change hands."""


def revision_of(obj):
    return int(obj["metadata"]["resourceVersion"])


class Workload:
    def __init__(self, masters):
        self.masters = masters
        self.history = History()
        self.log_breaks = []
        self.log_lines = self.history.answers["logs -f"]
        self._writers_end = threading.Event()
        self._end = threading.Event()

    @contextlib.contextmanager
    def running(self):
        masters = self.masters
        history = self.history
        names = self.masters.names
        masters.call("", MAPS, "POST", {"metadata": {"name": "counter"}, "data": {"value": "0"}})
        masters.call("", LEASES, "POST", {"metadata": {"name": "operator"}, "spec": {}})
        labels = {"app": "empty"}
        template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "none"}]}}
        spec = {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}
        masters.call("", SETS, "POST", {"metadata": {"name": "empty"}, "spec": spec})
        with ThreadPoolExecutor(32) as pool:
            try:
                # One that stays with its server whatever happens to it finds stale answers; it is owed none.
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
            item["data"]["mark"] for item in masters.call("", MAPS)["items"] if "mark" in item["data"]
        ]

    def _repeat(self, step, servers, pause, timeout=2, end=None):
        """Take steps until the end, after a failure with the next server."""
        end = end or self._end
        turns = cycle(servers)
        while not end.is_set():
            with (
                contextlib.closing(self.masters.connect(next(turns), timeout)) as connection,
                contextlib.suppress(*FAILURES),
            ):
                while not end.wait(pause):
                    step(connection)

    def _write(self, client, servers):
        history = self.history
        answers = history.answers[client] if client else []

        def step(connection):
            began = monotonic()
            counter = connection.call(f"{MAPS}/counter")
            value = int(counter["data"]["value"])
            history.reads.append(Access(began, monotonic(), value))
            mark = uuid.uuid4().hex
            made = connection.call(MAPS, "POST", {"metadata": {"generateName": "w-"}, "data": {"mark": mark}})
            history.created.append(mark)
            history.revisions.append(revision_of(made))
            answers.append(began := monotonic())
            written = connection.call(f"{MAPS}/counter", "PUT", counter | {"data": {"value": str(value + 1)}})
            history.increments.append(Access(began, monotonic(), value + 1))
            history.revisions.append(revision_of(written))

        answers.append(monotonic())
        self._repeat(step, servers, float(os.environ.get("WRITE_PAUSE", "0.3")), end=self._writers_end)
        answers.append(monotonic())

    def _watch(self, servers):
        watch = Watch(0, expired=True)

        def step(connection):
            nonlocal watch
            if watch.expired:
                watch = Watch(revision_of(connection.call(f"{MAPS}?limit=1")))
                self.history.watches.append(watch)
            after = (watch.revisions or [watch.start])[-1]
            with connection.stream(f"{MAPS}?watch=true&resourceVersion={after}") as response:
                while (line := response.readline()).endswith(b"\n"):
                    event = json.loads(line)
                    if event["type"] == "ERROR":
                        watch.expired = event["object"]["code"] == 410
                    else:
                        watch.revisions.append(revision_of(event["object"]))

        self._repeat(step, servers, 0.1, timeout=5)

    def _campaign(self, master):
        """Elect as client-go does: a Lease is free when it has not changed for its duration."""
        seen = None
        since = 0

        def step(connection):
            nonlocal seen, since
            lease = connection.call(f"{LEASES}/operator")
            if (spec := lease.get("spec", {})) != seen:
                seen = spec
                since = monotonic()
            if spec.get("holderIdentity", master) == master or monotonic() > since + LEASE_SECONDS:
                began = monotonic()
                now = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}"
                spec = {"holderIdentity": master, "leaseDurationSeconds": LEASE_SECONDS, "renewTime": now}
                connection.call(f"{LEASES}/operator", "PUT", lease | {"spec": spec})
                self.history.reigns["the operator"].append(Reign(monotonic(), began + RENEW_DEADLINE, master))

        self._repeat(step, [master], 0.5)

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
        answers = self.history.answers["Service"]
        answers.append(monotonic())
        while not self._end.wait(0.5):
            with contextlib.suppress(*FAILURES):
                self.masters.ask_service()
                answers.append(monotonic())
        answers.append(monotonic())

    def _use_controller(self):
        """Change a ReplicaSet whenever its controller has seen the last change."""
        answers = self.history.answers["controllers"]
        seen = 0

        def step(connection):
            nonlocal seen
            found = connection.call(f"{SETS}/empty")
            if (generation := found["metadata"]["generation"]) == found["status"].get("observedGeneration"):
                if seen != (seen := generation):
                    answers.append(monotonic())
                found["spec"]["minReadySeconds"] = generation
                connection.call(f"{SETS}/empty", "PUT", found)

        answers.append(monotonic())
        self._repeat(step, self.masters.names, 0.4)
        answers.append(monotonic())

    def _sample_holders(self):
        before = []
        since = 0
        while not self._end.wait(0.1):
            now = monotonic()
            holders = self.masters.holders()
            self.history.reigns["the virtual IP"] += [
                Reign(since, now, name) for name in holders if name in before
            ]
            before = holders
            since = monotonic()
