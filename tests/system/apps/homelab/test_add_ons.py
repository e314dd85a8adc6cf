"""Tests the behavior that MetalLB, cert-manager and Traefik depend on.

The programs are stand-ins. Their pods and objects follow those of the published charts.
"""

import base64
import json
import subprocess
import sys
from pathlib import Path

import pytest

from edgekube.lab.demo import IMAGE
from tests.support.e2e.harness import running_cluster, running_lab
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

PROGRAMS = Path(__file__).resolve().with_name("add_on_programs.py")
POOL_ADDRESS = "10.50.0.240"
NODE_ADDRESS = "10.50.0.2"


def apply(cluster, *objects):
    cluster.kubectl(
        "apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
    )


def manifest(kind, name, *, api="v1", annotations=None, **fields):
    meta = {"name": name, "labels": {"app": name}, "annotations": annotations or {}}
    return {"apiVersion": api, "kind": kind, "metadata": meta, **fields}


def stand_in(name, argument, *, volumes, capabilities=(), user=0, **spec):
    """Return a locked-down pod that runs a stand-in. `volumes` maps mount paths to volume sources."""
    folders = {"/usr", "/lib", "/lib64", sys.base_prefix, str(PROGRAMS.parent)}
    volumes = {
        path: {"hostPath": {"path": path}} for path in sorted(folders) if Path(path).exists()
    } | volumes
    container = {
        "name": "main",
        "image": IMAGE,
        "command": [str(Path(sys.executable).resolve()), str(PROGRAMS), name, argument],
        "securityContext": {
            "runAsUser": user,
            "readOnlyRootFilesystem": True,
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"], "add": list(capabilities)},
        },
        "volumeMounts": [
            {"name": f"v{index}", "mountPath": path, "readOnly": True} for index, path in enumerate(volumes)
        ],
    }
    sources = [{"name": f"v{index}", **source} for index, source in enumerate(volumes.values())]
    return manifest("Pod", name, spec={"containers": [container], "volumes": sources, **spec})


def web_server(name, *, service_type="ClusterIP", host_port=0, **spec):
    """Return a pod that responds with its name at / and at /token, and its Service."""
    command = f"mkdir /www; echo {name} | tee /www/index.html /www/token; exec httpd -f -p 8080 -h /www"
    ports = [{"containerPort": 8080, "hostPort": host_port}]
    container = {"name": "main", "image": IMAGE, "command": ["sh", "-c", command], "ports": ports}
    pod = {"containers": [container], "terminationGracePeriodSeconds": 1, **spec}
    service = {"type": service_type, "selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]}
    return manifest("Pod", name, spec=pod), manifest("Service", name, spec=service)


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    directory = tmp_path_factory.mktemp("add-ons")
    with running_lab(directory, name="ek-add-ons", nodes=1, server_flags=("--disable=servicelb",)) as running:
        yield running


def test_address_that_another_controller_assigns_and_announces_is_reachable_from_the_lan(lab):
    # MetalLB's speaker mounts an optional ConfigMap inside another, read-only ConfigMap.
    volumes = {
        "/etc/metallb": {"configMap": {"name": "excludel2"}},
        "/etc/metallb/memberlist": {"configMap": {"name": "missing", "optional": True}},
    }
    speaker = stand_in("speaker", POOL_ADDRESS, volumes=volumes, capabilities=["NET_RAW"], hostNetwork=True)
    config = manifest("ConfigMap", "excludel2", data={"excludel2.yaml": "{}"})
    apply(lab, config, speaker, *web_server("web", service_type="LoadBalancer"))
    lab.kubectl("wait", "pod/web", "pod/speaker", "--for=condition=Ready", "--timeout=60s", timeout=70)
    service = lab.json("get", "service", "web")
    assert (service["status"]["loadBalancer"], service["metadata"].get("finalizers")) == ({}, None)

    def assign():
        """Write the status and an annotation with one request, as MetalLB's controller does."""
        service = lab.json("get", "service", "web")
        service["metadata"]["annotations"]["metallb.io/ip-allocated-from-pool"] = "lan"
        service["status"] = {"loadBalancer": {"ingress": [{"ip": POOL_ADDRESS}]}}
        path = "/api/v1/namespaces/default/services/web/status"
        return json.loads(lab.kubectl("replace", "--raw", path, "-f", "-", stdin=json.dumps(service)))

    assigned = assign()
    assert assigned["metadata"]["annotations"]["metallb.io/ip-allocated-from-pool"] == "lan"
    (client,) = lab.lab.clients
    command = ["timeout", "3", "busybox", "wget", "-qO-", f"http://{POOL_ADDRESS}"]
    eventually(lambda: lab.lab.run(client, command).stdout == "web\n", "the pool address responds")
    assert assign()["metadata"]["resourceVersion"] == assigned["metadata"]["resourceVersion"]


def webhook_certificate(folder):
    """Return a CA bundle and the data of a TLS Secret. As in cert-manager, the subject is empty."""
    request = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    authority = "-subj /CN=ca -keyout ca.key -out ca.crt -addext keyUsage=critical,keyCertSign"
    leaf = (
        "-subj / -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE "
        "-addext subjectAltName=critical,DNS:webhook.default.svc"
    )
    for arguments in (authority, leaf):
        subprocess.run([*request, *arguments.split()], cwd=folder, check=True, capture_output=True)
    files = {
        name: base64.b64encode((folder / name).read_bytes()).decode()
        for name in ("ca.crt", "tls.crt", "tls.key")
    }
    return files.pop("ca.crt"), files


def peer_definition(client_config):
    """Return a CRD that is converted like MetalLB's BGPPeer."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    names = ["v1beta1", "v1beta2"]
    spec = {
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "peers", "kind": "Peer"},
        "versions": [{"name": n, "served": True, "storage": n == "v1beta2", "schema": schema} for n in names],
        "conversion": {
            "strategy": "Webhook",
            "webhook": {"clientConfig": client_config, "conversionReviewVersions": names},
        },
    }
    return manifest("CustomResourceDefinition", "peers.example.com", api="apiextensions.k8s.io/v1", spec=spec)


def test_webhooks_work_once_their_certificate_and_ca_bundle_are_injected(lab, tmp_path):
    client_config = {"service": {"namespace": "default", "name": "webhook"}}
    # cert-manager's webhook listens on the kubelet's port number, but in its own pod.
    ports = [{"port": 443, "targetPort": 10250}]
    apply(
        lab,
        peer_definition(client_config),
        manifest("Secret", "webhook"),
        manifest("Service", "webhook", spec={"selector": {"app": "webhook"}, "ports": ports}),
        stand_in("webhook", "10250", volumes={"/certificates": {"secret": {"secretName": "webhook"}}}),
    )
    lab.kubectl("wait", "pod/webhook", "--for=condition=Ready", "--timeout=60s", timeout=70)
    bundle, files = webhook_certificate(tmp_path)
    client_config["caBundle"] = bundle
    rule = {"operations": ["CREATE"], "apiGroups": ["example.com"], "apiVersions": ["v1beta2"]}
    hook = {
        "name": "peers.example.com",
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "clientConfig": client_config,
        "rules": [{**rule, "resources": ["*/*"]}],
    }
    admission = "admissionregistration.k8s.io/v1"
    apply(
        lab,
        manifest("Secret", "webhook", data=files),
        peer_definition(client_config),
        manifest("ValidatingWebhookConfiguration", "peers", api=admission, webhooks=[hook]),
    )

    def create(name):
        peer = manifest("Peer", name, api="example.com/v1beta1")
        return lab.edgekube("create", "-f", "-", stdin=json.dumps(peer))

    eventually(lambda: create("router").returncode == 0, "the webhooks accept a peer", seconds=90)
    assert "denied the request: example.com/v1beta2 from kubernetes-admin" in create("refused").stderr


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("ports"), name="ports") as running:
        yield running


def wait_for_response(cluster, expected, path="/"):
    """Send requests from a pod, because a Service always receives those of the machine's own programs."""
    wget = ("wget", "-qO-", "--header=Host: shop.home.arpa", f"http://{NODE_ADDRESS}{path}")
    eventually(
        lambda: cluster.kubectl("exec", "shop", "--", *wget, check=False).strip() == expected,
        f"{expected} responds",
        seconds=60,
    )


def wait_for_event(cluster, reason, name):
    selector = f"--field-selector=reason={reason},involvedObject.name={name}"
    return eventually(lambda: cluster.json("get", "events", selector)["items"], f"{name} has {reason}")[0]


def create_shop(cluster):
    apply(cluster, *web_server("shop"))
    cluster.kubectl("create", "ingress", "shop", "--class=edgekube", "--rule=shop.home.arpa/*=shop:80")
    wait_for_response(cluster, "shop")


def test_http01_challenge_is_served_beside_the_ingress_of_the_same_host(machine):
    create_shop(machine)
    apply(machine, *web_server("solver"))
    allowed = "--annotation=nginx.ingress.kubernetes.io/whitelist-source-range=0.0.0.0/0,::/0"
    machine.kubectl("create", "ingress", "solver", allowed, "--rule=shop.home.arpa/token=solver:80")
    wait_for_response(machine, "solver", "/token")
    wait_for_response(machine, "shop")
    machine.kubectl("delete", "ingress", "solver", "shop")


@pytest.mark.parametrize(
    ("name", "exposure"), [("traefik", {"service_type": "LoadBalancer"}), ("nginx", {"host_port": 80})]
)
def test_built_in_ingress_gives_its_ports_only_to_another_ingress_controller(machine, name, exposure):
    create_shop(machine)
    networking = "networking.k8s.io/v1"
    apply(
        machine,
        manifest("IngressClass", name, api=networking, spec={"controller": f"example.com/{name}"}),
        manifest("ServiceAccount", name),
        *web_server(name, serviceAccountName=name, **exposure),
    )
    wait_for_event(machine, "PortTaken", name)
    wait_for_response(machine, "shop")

    machine.kubectl("delete", "ingress", "shop")
    wait_for_response(machine, name)
    create_shop(machine)

    machine.kubectl("create", "clusterrole", name, "--verb=update", "--resource=ingresses/status")
    machine.kubectl(
        "create", "clusterrolebinding", name, f"--clusterrole={name}", f"--serviceaccount=default:{name}"
    )
    wait_for_response(machine, name)
    assert "another ingress controller" in wait_for_event(machine, "NotServed", "shop")["message"]
    eventually(
        lambda: NODE_ADDRESS not in machine.kubectl("get", "ingress", "shop"), "the address is removed"
    )

    machine.kubectl("delete", "service,pod", name)
    wait_for_response(machine, "shop")
    machine.kubectl("delete", "ingress", "shop")
