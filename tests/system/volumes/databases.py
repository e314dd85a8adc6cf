"""Runs PostgreSQL and SQLite in a lab. Their pods log into a directory of the host, the witness."""

import pytest

from tests.support.registry import REGISTRY
from tests.support.waiting import eventually
from tests.system.apps.real_programs.images import Contents, Recipe

NAMES = ("postgresql", "sqlite")
RECIPE = Recipe(
    contents=Contents(packages=("postgresql-17", "sqlite3")), entrypoint=("bash", "-ec"), user="postgres"
)


def stateful_set(name, witness, *, script, storage_class):
    container = {
        "name": name,
        "image": f"{REGISTRY}/databases:1",
        "args": [script],
        "env": [
            {"name": "NAME", "value": name},
            {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
        ],
        "volumeMounts": [{"name": each, "mountPath": f"/{each}"} for each in ("data", "witness")],
    }
    pod = {"containers": [container], "volumes": [{"name": "witness", "hostPath": {"path": str(witness)}}]}
    claim = {
        "storageClassName": storage_class,
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": name},
        "spec": {
            "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
        },
    }


class Databases:
    """A lab that runs both databases."""

    def __init__(self, cluster, witness):
        self.cluster = cluster
        self.witness = witness

    def lines(self, file):
        path = self.witness / file
        return [line.split() for line in path.read_text().splitlines()] if path.exists() else []

    def volumes(self):
        return self.cluster.api.json("GET", "/apis/edgekube.io/v1/localvolumes")["items"]

    def wait(self, condition, what, *, seconds=300, interval=0.25):
        try:
            eventually(condition, what, seconds=seconds, interval=interval)
        except pytest.fail.Exception:
            print(*self.volumes(), self.cluster.kubectl("get", "pods,events"), self.cluster.logs(), sep="\n")
            raise

    def wait_for_start(self, count, *, seconds):
        self.wait(
            lambda: all(len(self.lines(f"{name}.starts")) == count for name in NAMES),
            f"both databases have started {count} times",
            seconds=seconds,
        )

    def copies(self):
        return [
            copy
            for volume in self.volumes()
            for report in volume["status"].get("nodes", ())
            if report.get("epoch") == volume["spec"].get("epoch", 1)
            for copy in report.get("standbys", ())
        ]

    def wait_for_copies(self, standby):
        self.wait(
            lambda: sum(each["node"] == standby and "time" in each for each in self.copies()) == len(NAMES),
            f"{standby} has a copy of both volumes",
        )

    def take_committed_rows(self, name):
        """Return the commit time of each row that the last writer has logged, and clear its log."""
        rows = {int(number): float(moment) for number, moment in self.lines(f"{name}.rows")}
        (self.witness / f"{name}.rows").unlink()
        return rows
