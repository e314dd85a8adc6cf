"""Labs that several test modules use one after another, because starting a lab takes much CPU time.

A module sets `LAB` to one of the layouts below, and borrows that lab in a module-scoped fixture.
"""

import contextlib

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.install.local.up import NotFoundError
from tests.support.e2e.harness import running_lab
from tests.support.waiting import eventually

TWO_NODES = {"name": "ek-two", "nodes": 2}
HOST_ROUTES = {"name": "ek-net", "nodes": 3, "network": "routes"}
TWO_LANS = {"name": "ek-dual", "nodes": 3, "lans": 2, "families": "IPv4,IPv6"}


class SharedLabs:
    """Runs at most one lab, and passes it from one module to the next."""

    def __init__(self, tmp_path_factory):
        self._tmp_path_factory = tmp_path_factory
        self._stack = contextlib.ExitStack()
        self._layout = None
        self._cluster = None
        self.is_needed_next = False
        """Whether the next test uses the same lab."""

    @contextlib.contextmanager
    def borrow(self, layout):
        """Yield a lab without workloads. `layout` holds the arguments of `running_lab`."""
        if layout != self._layout:
            self.close()
            directory = self._tmp_path_factory.mktemp("lab")
            self._cluster = self._stack.enter_context(running_lab(directory, **layout))
            self._layout = layout
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(self.close)
            yield self._cluster
            lab = self._cluster.lab
            # A failed test may have left a node offline. The next module then gets a new lab.
            if self.is_needed_next and all(lab.running(node) and lab.ready(node) for node in lab.names):
                delete_workloads(self._cluster)
                cleanup.pop_all()

    def close(self):
        self._layout = None
        self._stack.close()


def delete_workloads(cluster):
    """Delete the added namespaces, the address pool, and the workloads in the default namespace."""
    resources = (
        apps.DEPLOYMENTS,
        apps.REPLICA_SETS,
        apps.DAEMON_SETS,
        apps.STATEFUL_SETS,
        core.SERVICES,
        core.PODS,
        core.PERSISTENT_VOLUME_CLAIMS,
        core.NAMESPACES,
    )

    def delete(path):
        with contextlib.suppress(NotFoundError):
            cluster.api.call("DELETE", path)

    def is_empty():
        remaining = [
            (resource, item["metadata"])
            for resource in resources
            for item in cluster.items(resource)
            if not item["metadata"]["name"].startswith(("default", "kube", "edgekube"))
        ]
        for resource, metadata in remaining:
            if "deletionTimestamp" not in metadata:
                delete(resource.path("default", metadata["name"]))
        return not remaining

    eventually(is_empty, "the workloads are deleted", interval=1)
    delete(core.CONFIG_MAPS.path("kube-system", "cloud-config"))
