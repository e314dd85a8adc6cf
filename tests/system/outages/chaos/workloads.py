"""Builds the manifests of the chaos suite.

The workloads are an operator, a CronJob, Jobs, a StatefulSet with data, and a Service with its clients.
"""

from pathlib import Path

from edgekube.lab.demo import IMAGE

FIELDS = {
    "POD": "metadata.name",
    "NODE": "spec.nodeName",
    "JOB": "metadata.labels['batch.kubernetes.io/job-name']",
}
PORTS = [{"port": 8080}]
PROBES = {
    "readinessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 2, "timeoutSeconds": 5},
    "livenessProbe": {"exec": {"command": ["/bin/true"]}, "periodSeconds": 1, "timeoutSeconds": 1},
}


def manifest(version, kind, name, **fields):
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}


def template(ledger, name, role, *, mounts=(), restart="Always"):
    """Return a pod template that runs one role of programs.py with the host's Python.

    Args:
        ledger: The host folder that holds the ledger.
        name: The value of the `app` label.
        role: The argument for programs.py.
        mounts: Additional volume mounts.
        restart: The pod's restart policy.
    """
    folders = {
        name: Path("/", name).resolve() for name in ("usr", "lib", "lib64") if Path("/", name).exists()
    }
    folders |= {"day": Path(__file__).parent, "ledger": ledger}
    container = {
        "name": "main",
        "image": IMAGE,
        "command": ["/usr/bin/python3", "-IS", "/day/programs.py", role],
        "env": [
            {"name": "LEDGER", "value": "/ledger"},
            *({"name": n, "valueFrom": {"fieldRef": {"fieldPath": p}}} for n, p in FIELDS.items()),
        ],
        "volumeMounts": [
            *({"name": n, "mountPath": f"/{n}", "readOnly": n != "ledger"} for n in folders),
            *mounts,
        ],
        **(PROBES if role == "serve" else {}),
    }
    spread = {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "ScheduleAnyway"}
    spec = {
        "containers": [container],
        "restartPolicy": restart,
        "terminationGracePeriodSeconds": 5,
        "volumes": [{"name": n, "hostPath": {"path": str(path)}} for n, path in folders.items()],
        "topologySpreadConstraints": [{**spread, "labelSelector": {"matchLabels": {"app": name}}}],
    }
    return {"metadata": {"labels": {"app": name}}, "spec": spec}


def job(ledger, name, node=None):
    pod = template(ledger, "job", "job", restart="Never")
    pod["spec"]["nodeSelector"] = node and {"kubernetes.io/hostname": node}
    return manifest("batch/v1", "Job", name, spec={"template": pod})


def long_running(ledger):
    """Return the manifests of the workloads that run during the whole suite."""

    def replicated(kind, name, role, *, mounts=(), **more):
        pod = template(ledger, name, role, mounts=mounts)
        spec = {"replicas": 2, "selector": {"matchLabels": {"app": name}}, "template": pod, **more}
        return manifest("apps/v1", kind, name, spec=spec)

    rbac = "rbac.authorization.k8s.io"
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}}
    return [
        manifest(
            f"{rbac}/v1",
            "Role",
            "elect",
            rules=[
                {
                    "apiGroups": ["coordination.k8s.io"],
                    "resources": ["leases"],
                    "verbs": ["get", "create", "update"],
                }
            ],
        ),
        manifest(
            f"{rbac}/v1",
            "RoleBinding",
            "elect",
            roleRef={"apiGroup": rbac, "kind": "Role", "name": "elect"},
            subjects=[{"kind": "ServiceAccount", "name": "default"}],
        ),
        manifest("v1", "Service", "web", spec={"selector": {"app": "web"}, "ports": PORTS}),
        manifest(
            "v1", "Service", "db", spec={"selector": {"app": "db"}, "ports": PORTS, "clusterIP": "None"}
        ),
        manifest(
            "batch/v1",
            "CronJob",
            "minutely",
            spec={"schedule": "* * * * *", "jobTemplate": {"spec": job(ledger, "")["spec"]}},
        ),
        replicated("Deployment", "operator", "operator"),
        replicated("Deployment", "web", "serve", minReadySeconds=2),
        replicated("Deployment", "client", "client"),
        replicated(
            "StatefulSet",
            "db",
            "serve",
            mounts=[{"name": "data", "mountPath": "/data"}],
            serviceName="db",
            volumeClaimTemplates=[{"metadata": {"name": "data"}, "spec": claim}],
        ),
    ]
