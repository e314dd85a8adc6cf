"""Builds the API objects that the owner of an app applies."""

from dataclasses import dataclass, field

from edgekube.api.edge.offline_policy import STOP, WHEN_OFFLINE
from tests.support.simulation.versions import Effect, Part, Version

HOSTNAME = "kubernetes.io/hostname"
ZONE = "topology.kubernetes.io/zone"
RESTARTED_AT = "kubectl.kubernetes.io/restartedAt"
EVICTION_SECONDS = 60


def site_of(node):
    """Return the name of a node's site. Each site has two nodes."""
    return f"site{int(node[1:]) // 2}"


@dataclass(frozen=True, kw_only=True)
class Release:
    """A version, and the names under which the owner publishes its parts."""

    version: Version
    image_name: str
    config_name: str
    secret_name: str
    overrides: dict[str, Part] = field(default_factory=dict)
    """The replacements of `version.local`, by the name of a site or a node."""

    @property
    def parts(self):
        return {*self.version, *self.overrides.values()}

    @property
    def is_good(self):
        return all(part.behavior.effect is Effect.GOOD for part in self.parts)

    def version_on(self, node):
        local = self.overrides.get(node) or self.overrides.get(site_of(node)) or self.version.local
        return self.version._replace(local=local)


def policy_spec(policy):
    waves = [{"name": f"wave{index}", "nodes": nodes} for index, nodes in enumerate(policy.waves)]
    if policy.canary:
        waves[0]["nodeSelector"] = {"matchLabels": {HOSTNAME: policy.canary}}
    return {
        "waves": waves,
        "soakSeconds": policy.soak,
        "maxFailures": policy.max_failures,
        "readyTimeoutSeconds": policy.ready_timeout,
        "minReadySeconds": policy.min_ready,
    }


def storage_class(storage):
    limit = {"maxCopyAge": f"{storage.max_copy_age}s"} if storage.max_copy_age else {}
    return {
        "provisioner": "edgekube.io/local-path",
        "volumeBindingMode": "WaitForFirstConsumer",
        "parameters": {"copies": str(storage.copies), "copyInterval": f"{storage.interval}s", **limit},
    }


def claim_spec(app):
    return {
        "accessModes": ["ReadWriteOnce" if "shared-volume" in app.traits else "ReadWriteOncePod"],
        "storageClassName": app.name,
        "resources": {"requests": {"storage": "1Gi"}},
    }


def workload_spec(app, release):
    labels = {"app": app.name}
    spec = {
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": pod_spec(app, release)},
    }
    if app.storage and app.storage.is_fenced:
        spec["template"]["metadata"]["annotations"] = {WHEN_OFFLINE: STOP}
    limits = {"maxUnavailable": app.at_once, "maxSurge": 0}
    if app.strategy == "surge":
        limits = {"maxUnavailable": 0, "maxSurge": app.at_once}
    rolling = {"type": "RollingUpdate", "rollingUpdate": limits}
    if app.kind == "DaemonSet":
        return spec | {"updateStrategy": rolling}
    spec["replicas"] = app.replicas
    if app.kind == "Deployment":
        return spec | {"strategy": {"type": "Recreate"} if app.strategy == "recreate" else rolling}
    management = "OrderedReady" if app.strategy == "ordered" else "Parallel"
    return spec | {"updateStrategy": rolling, "podManagementPolicy": management}


def pod_spec(app, release):
    volumes = _volumes(app, release)
    limit = {"tolerationSeconds": EVICTION_SECONDS} if "evictable" in app.traits else {}
    spec = {
        "containers": [_container(app, release, volumes)],
        "volumes": volumes,
        "automountServiceAccountToken": False,
        "tolerations": [
            {"key": f"node.kubernetes.io/{key}", "operator": "Exists", "effect": "NoExecute", **limit}
            for key in ("unreachable", "not-ready")
        ],
    }
    if "avoids-first-node" in app.traits:
        terms = [{"matchExpressions": [{"key": HOSTNAME, "operator": "NotIn", "values": ["n0"]}]}]
        required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
        spec["affinity"] = {"nodeAffinity": required}
    return spec


def _volumes(app, release):
    volumes = []
    if "files" in app.traits:
        volumes.append({"name": "config", "configMap": {"name": release.config_name}})
        volumes.append({"name": "secret", "secret": {"secretName": release.secret_name}})
    if app.storage:
        volumes += ({"name": name, "persistentVolumeClaim": {"claimName": name}} for name in app.claims)
    elif "volume" in app.traits:
        volumes.append({"name": "data", "persistentVolumeClaim": {"claimName": app.name}})
    return volumes


def _container(app, release, volumes):
    container = {
        "name": app.name,
        "image": release.image_name,
        "imagePullPolicy": "Always" if "always-pull" in app.traits else "IfNotPresent",
        "env": [{"name": "env", "value": release.version.env.content}],
        "volumeMounts": [{"name": each["name"], "mountPath": f"/{each['name']}"} for each in volumes],
    }
    if "files" not in app.traits:
        container["envFrom"] = [{"configMapRef": {"name": release.config_name}}]
        for key in ("secret", "local"):
            source = {"secretKeyRef": {"name": release.secret_name, "key": key}}
            container["env"].append({"name": key, "valueFrom": source})
    if "probe" in app.traits:
        container["readinessProbe"] = {"exec": {"command": ["probe"]}, "failureThreshold": 1}
    if "host-port" in app.traits:
        container["ports"] = [{"containerPort": 80, "hostPort": 8000 + ord(app.name[0])}]
    return container
