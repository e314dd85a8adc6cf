"""Builds the manifests of a small web app. Without arguments, each function returns a correct manifest."""

from tests.support.e2e.harness import IMAGE

SERVE = "echo hello > /tmp/index.html; exec httpd -f -h /tmp -p 8080"
LABELS = {"app": "web"}
NAMESPACE = "$NAMESPACE"
"""A placeholder for the namespace of a case, in manifests and in commands."""
API_VERSIONS = {
    "CronJob": "batch/v1",
    "Deployment": "apps/v1",
    "HorizontalPodAutoscaler": "autoscaling/v1",
    "Ingress": "networking.k8s.io/v1",
    "Job": "batch/v1",
    "NetworkPolicy": "networking.k8s.io/v1",
}


def manifest(kind, name="web", *, annotations=None, **spec):
    return {
        "apiVersion": API_VERSIONS.get(kind, "v1"),
        "kind": kind,
        "metadata": {"name": name, "annotations": annotations or {}},
        "spec": spec,
    }


def pod_spec(script=SERVE, *, pod=(), **container):
    main = {"name": "main", "image": IMAGE, "command": ["sh", "-c", script], **container}
    return {"terminationGracePeriodSeconds": 1, "containers": [main], **dict(pod)}


def deployment(script=SERVE, *, replicas=1, **options):
    """Return the Deployment. `pod` holds fields of the pod, and other options are fields of its container."""
    template = {"metadata": {"labels": LABELS}, "spec": pod_spec(script, **options)}
    return manifest("Deployment", replicas=replicas, selector={"matchLabels": LABELS}, template=template)


def deployment_with_volume(**source):
    mounts = [{"name": "data", "mountPath": "/data"}]
    return deployment(volumeMounts=mounts, pod={"volumes": [{"name": "data", **source}]})


def service(name="web", *, port=80, target=8080, **spec):
    defaults = {"selector": LABELS, "ports": [{"port": port, "targetPort": target}]}
    return manifest("Service", name, **(defaults | spec))


def endpoints(address, port):
    subset = {"addresses": [{"ip": address}], "ports": [{"port": port}]}
    return {"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "web"}, "subsets": [subset]}


def load_balancer(port, **spec):
    return service("public", port=port, type="LoadBalancer", **spec)


def ingress(*, backend="web", port=80, path="/", **spec):
    route = {
        "path": path,
        "pathType": "ImplementationSpecific",
        "backend": {"service": {"name": backend, "port": {"number": port}}},
    }
    rule = {"host": f"{NAMESPACE}.home.arpa", "http": {"paths": [route]}}
    return manifest("Ingress", rules=[rule], **spec)


def claim(**spec):
    defaults = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
    return manifest("PersistentVolumeClaim", "data", **(defaults | spec))


def job_spec(script):
    return {"backoffLimit": 0, "template": {"spec": pod_spec(script, pod={"restartPolicy": "Never"})}}


def webhook():
    """Return a webhook for the pods of the namespace. Its Service does not exist."""
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
    entry = {
        "name": "policy.example.com",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "clientConfig": {"service": {"namespace": NAMESPACE, "name": "policy"}},
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": NAMESPACE}},
        "rules": [rule],
    }
    return {
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": NAMESPACE},
        "webhooks": [entry],
    }
