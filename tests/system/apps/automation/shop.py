"""The app that Argo CD deploys, with one workload of each kind that supports staged rollouts."""

import json
from dataclasses import dataclass

from tests.support import argo_cd
from tests.support.e2e.harness import IMAGE, LabCluster
from tests.support.waiting import eventually
from tests.system.apps.real_programs.clients import TIMEOUT_SECONDS

HOST = "shop.example"
BROKEN = "broken"
"""The version or setting with which the app exits."""
SYNC_OPTIONS = {
    "DaemonSet": "Replace=true",
    "Deployment": "ServerSideApply=false",
    "StatefulSet": "ServerSideApply=true",
}
"""Each workload uses another of the three methods with which Argo CD writes an object."""
APPLICATION_PATH = f"/apis/{argo_cd.API_VERSION}/namespaces/{argo_cd.NAMESPACE}/applications/shop"
SERVE_SCRIPT = f"""
mkdir /www
echo "$VERSION $SETTING" > /www/index.html
! grep {BROKEN} /www/index.html && exec httpd -f -p 8080 -h /www
"""
COMMIT_SCRIPT = """
git init --quiet --initial-branch=main /git/shop
cd /git/shop
cat > shop.yaml
git add shop.yaml
git -c user.name=owner -c user.email=owner@shop.example commit --quiet --message=change
find /git -exec sync {} +
git rev-parse HEAD
"""


@dataclass(frozen=True)
class Repository:
    """The git repository in the cluster, and the Application that follows it."""

    cluster: LabCluster

    def commit(self, *, version, setting):
        """Commit a version of the pod templates and a setting of their ConfigMap. Return the commit's ID."""
        text = "".join(f"---\n{json.dumps(each)}\n" for each in _manifests(version, setting))
        command = ("exec", "--stdin", "sources-0", "--container=git", "--", "sh", "-ec", COMMIT_SCRIPT)
        commit = self.cluster.kubectl("-n", argo_cd.NAMESPACE, *command, stdin=text).strip()
        self.wait_for(lambda _: self.refresh()["sync"].get("revision") == commit, "has read the commit")
        return commit

    def refresh(self):
        """Make Argo CD compare the repository with the cluster, as a webhook does. Return the new status."""
        name = "argocd.argoproj.io/refresh"
        self._patch(metadata={"annotations": {name: "normal"}})
        self.wait_for(lambda _: name not in self._read()["metadata"].get("annotations", {}), "has refreshed")
        return self.status()

    def sync(self):
        """Make Argo CD write all objects again, as `argocd app sync --prune` does."""
        self.wait_for(lambda _: "operation" not in self._read(), "is idle")
        self._patch(operation={"sync": {"prune": True}})
        self.wait_for(lambda _: "operation" not in self._read(), "has synced")
        state = self.status()["operationState"]
        assert state["phase"] == "Succeeded", state

    def status(self):
        return self._read().get("status", {})

    def wait_for(self, condition, what):
        """Wait until a condition is true of the Application's status."""
        eventually(lambda: condition(self.status()), f"Argo CD {what}", TIMEOUT_SECONDS, interval=1)

    def wait_until_healthy(self, commit):
        self.wait_for(lambda status: summary(status) == (commit, "Synced", "Healthy"), "reports Healthy")

    def _read(self):
        return self.cluster.api.json("GET", APPLICATION_PATH)

    def _patch(self, **fields):
        self.cluster.api.json("PATCH", APPLICATION_PATH, fields, content_type="application/merge-patch+json")


def summary(status):
    """Return the commit, the sync status and the health from the status of an Application."""
    return status["sync"].get("revision"), status["sync"]["status"], status["health"]["status"]


def workload_health(status):
    """Return the health of each kind of workload from the status of an Application."""
    workloads = (each for each in status["resources"] if each["kind"] in SYNC_OPTIONS)
    return {each["kind"]: each["health"]["status"] for each in workloads}


def application():
    return {
        "apiVersion": argo_cd.API_VERSION,
        "kind": "Application",
        "metadata": {"name": "shop", "namespace": argo_cd.NAMESPACE},
        "spec": {
            "project": "default",
            "source": {"repoURL": "git://sources/shop", "targetRevision": "main", "path": "."},
            "destination": {"server": "https://kubernetes.default.svc", "namespace": "default"},
            "syncPolicy": {"automated": {"prune": True, "selfHeal": True}},
        },
    }


def _manifests(version, setting):
    canary = {"name": "canary", "nodeSelector": {"matchLabels": {"kubernetes.io/hostname": "node1"}}}
    policy = {"waves": [canary], "soakSeconds": 5, "minReadySeconds": 2}
    service = {"selector": {"shop": "deployment"}, "ports": [{"port": 80, "targetPort": 8080}]}
    meta = {"name": "shop"}
    return [
        {"apiVersion": "edgekube.io/v1", "kind": "RolloutPolicy", "metadata": meta, "spec": policy},
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta, "data": {"SETTING": setting}},
        # Each commit gives Argo CD an object to prune.
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": f"notes-{version}-{setting}"}},
        {"apiVersion": "v1", "kind": "Service", "metadata": meta, "spec": service},
        *(_workload(kind, version) for kind in SYNC_OPTIONS),
    ]


def _workload(kind, version):
    """Return a workload with one pod on each of the two nodes."""
    labels = {"shop": kind.lower()}
    container = {
        "name": "shop",
        "image": IMAGE,
        "command": ["sh", "-c", SERVE_SCRIPT],
        "env": [{"name": "VERSION", "value": version}],
        "envFrom": [{"configMapRef": {"name": "shop"}}],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 2, "timeoutSeconds": 5},
    }
    apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": labels}}
    pod = {
        "containers": [container],
        "terminationGracePeriodSeconds": 1,
        "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}},
    }
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    annotations = {
        "edgekube.io/rollout-policy": "shop",
        "argocd.argoproj.io/sync-options": SYNC_OPTIONS[kind],
    }
    return {
        "apiVersion": "apps/v1",
        "kind": kind,
        "metadata": {"name": kind.lower(), "annotations": annotations},
        "spec": spec if kind == "DaemonSet" else spec | {"replicas": 2},
    }
