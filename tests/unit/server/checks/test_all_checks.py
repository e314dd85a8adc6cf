"""Tests the checks of objects. The cases share one API server, and each has its own namespace."""

import asyncio
import json
import time
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import msgspec
import pytest

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informers
from edgekube.lib.clock import format_time
from edgekube.lib.json_types import JsonObject
from edgekube.server.checks.all_checks import ObjectChecks
from edgekube.server.checks.services import check_service
from edgekube.server.cloud.edge import EdgeCloud
from edgekube.server.controllers.cloud import load_balancers
from edgekube.server.controllers.context import ControllerContext, ControllerOptions
from edgekube.server.controllers.garbage_collector.controller import GarbageCollector
from edgekube.server.ingress.controller import ensure_class
from tests.support.controllers.widgets import DEFINITIONS, WIDGETS, create_widget, version
from tests.support.ingress.certificates import GOOD, NOW, pair
from tests.support.served_api import tasks_of

pytestmark = pytest.mark.looptime

WEB = {"app": "web"}
CONTAINERS = [{"name": "c", "image": "i", "ports": [{"name": "http", "containerPort": 80}]}]
TEMPLATE = {"metadata": {"labels": WEB}, "spec": {"containers": CONTAINERS}}


def obj(kind, meta=None, **fields):
    return {"kind": kind, "metadata": {"name": "web", **(meta or {})}, **fields}


def condition(kind, status, **fields):
    return {"conditions": [{"type": kind, "status": status, **fields}]}


def pod(listens=None, **meta):
    status = {"phase": "Running", "podIP": "10.42.0.2", "hostIP": "192.0.2.2", **condition("Ready", "True")}
    if listens is not None:
        status["conditions"].append({"type": "edgekube.io/PortClosed", "status": "True", "message": listens})
    return obj(
        "Pod", {"labels": WEB, **meta}, spec={"nodeName": "pi", "containers": CONTAINERS}, status=status
    )


def pod_with(listens=None, name="web", **spec):
    tree = pod(listens, name=name)
    return {**tree, "spec": {**tree["spec"], **spec}}


def caller(argument, **spec):
    tree = pod_with(containers=[{"name": "c", "image": "i", "args": [argument]}], **spec)
    return {**tree, "metadata": {"name": "caller"}}


def alias(name):
    return service(meta={"name": "alias"}, type="ExternalName", externalName=f"{name}.svc.cluster.local")


def admit(*peers, port=80):
    return policy("Ingress", ingress=[{"from": peers, "ports": [{"port": port}]}])


def block(cidr):
    return {"ipBlock": {"cidr": cidr}}


def service(*targets, meta=None, **spec):
    ports = [{"name": f"p{n}", "port": 80 + n, "targetPort": each} for n, each in enumerate(targets or [80])]
    return obj("Service", meta, spec={"selector": WEB, "ports": ports, **spec})


def dns(protocol, name="web", **spec):
    return service(meta={"name": name}, ports=[{"port": 53, "protocol": protocol}], **spec)


def dns_on_host(*protocols):
    ports = [{"containerPort": 53, "hostPort": 53, "protocol": each} for each in protocols]
    return pod_with(containers=[{"name": "c", "image": "i", "ports": ports}])


def deployment(**meta):
    return obj(
        "Deployment", meta, spec={"replicas": 0, "selector": {"matchLabels": WEB}, "template": TEMPLATE}
    )


def daemon_set(ring):
    template = {**TEMPLATE, "spec": {"containers": CONTAINERS, "nodeSelector": {"ring": ring}}}
    return obj("DaemonSet", spec={"selector": {"matchLabels": WEB}, "template": template})


def override(base="web", name="local", **scopes):
    annotations = {f"edgekube.io/for-{scope}": target for scope, target in scopes.items()}
    return obj("ConfigMap", {"name": name, "annotations": {"edgekube.io/overrides": base, **annotations}})


def configured(policy="careful"):
    containers = [{"name": "c", "image": "i", "envFrom": [{"configMapRef": {"name": "web"}}]}]
    spec = {"selector": {"matchLabels": WEB}, "template": {**TEMPLATE, "spec": {"containers": containers}}}
    return obj("DaemonSet", {"annotations": {"edgekube.io/rollout-policy": policy}}, spec=spec)


def busy_cron_job(seconds):
    status = {"active": [{"name": "web-1"}], "lastScheduleTime": format_time(time.time() + 600 - seconds)}
    return {**cron_job(concurrencyPolicy="Forbid"), "status": status}


def release(*statuses):
    for number, status in enumerate(statuses, 9):
        labels = {"owner": "helm", "name": "web", "status": status, "version": str(number)}
        yield obj("Secret", {"name": f"web.v{number}", "labels": labels})


def on_delete(updated):
    spec = {**deployment()["spec"], "updateStrategy": {"type": "OnDelete"}}
    return obj("StatefulSet", spec=spec, status={"replicas": 1, "updatedReplicas": updated})


def paused(updated):
    spec = {**deployment()["spec"], "paused": True}
    return obj("Deployment", spec=spec, status={"replicas": 1, "updatedReplicas": updated})


def load_balancer(address):
    status = {"loadBalancer": {"ingress": [{"ip": address}]}}
    return {**service(type="LoadBalancer", loadBalancerClass="a.io/b"), "status": status}


def cron_job(**spec):
    job = {"template": {**TEMPLATE, "spec": {"containers": CONTAINERS, "restartPolicy": "Never"}}}
    return obj("CronJob", spec={"schedule": "* * * * *", "jobTemplate": {"spec": job}, **spec})


def ingress(host, *, port=80, entry=None, annotations=None, **spec):
    path = {
        "path": "/",
        "pathType": "Prefix",
        "backend": {"service": {"name": "web", "port": {"number": port}}},
    }
    spec["rules"] = [{"host": f"{host}.example.com", "http": {"paths": [path]}}]
    status = {"loadBalancer": {"ingress": [{"ip": "192.0.2.1", **(entry or {})}]}}
    return obj("Ingress", {"annotations": annotations or {}}, spec=spec, status=status)


def secret(certificate, key):
    return obj(
        "Secret",
        type="kubernetes.io/tls",
        stringData={"tls.crt": certificate.decode(), "tls.key": key.decode()},
    )


def policy(direction, **rules):
    return obj("NetworkPolicy", spec={"podSelector": {}, "policyTypes": [direction], **rules})


def claim(name):
    resources = {"requests": {"storage": "1Gi"}}
    return obj(
        "PersistentVolumeClaim",
        spec={"storageClassName": name, "accessModes": ["ReadWriteOnce"], "resources": resources},
    )


def autoscaler(reason):
    spec = {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
        "maxReplicas": 2,
    }
    status = {"desiredReplicas": 1, **condition("ScalingActive", "False", reason=reason)}
    return obj("HorizontalPodAutoscaler", spec=spec, status=status)


def budget(expected):
    status = {"disruptionsAllowed": 0, "currentHealthy": 1, "desiredHealthy": 1, "expectedPods": expected}
    return obj(
        "PodDisruptionBudget", spec={"minAvailable": 1, "selector": {"matchLabels": WEB}}, status=status
    )


def waves(ring):
    return obj(
        "RolloutPolicy", spec={"waves": [{"name": "a", "nodeSelector": {"matchLabels": {"ring": ring}}}]}
    )


def mounting(sub_path="", name="v", **source):
    containers = [{**CONTAINERS[0], "volumeMounts": [{"name": name, "mountPath": "/a", "subPath": sub_path}]}]
    return pod_with(containers=containers, volumes=[{"name": "v", **source}, {"name": "w", "emptyDir": {}}])


def script(*command, **source):
    tree = mounting(configMap={"name": "web", **source})
    tree["spec"]["containers"][0]["command"] = command
    return tree | {"status": {"phase": "Pending"}}


def failed_script(text):
    tree = script("/a/run", defaultMode=0o755)
    state = {"waiting": {"reason": "RunContainerError"}}
    status = {"name": "c", "image": "i", "imageID": "", "ready": False, "restartCount": 0, "state": state}
    return obj("ConfigMap", data={"run": text}), tree | {"status": {"containerStatuses": [status]}}


def database_client(**variables):
    tree = caller("")
    tree["spec"]["containers"][0]["env"] = [{"name": key, "value": value} for key, value in variables.items()]
    return pod(), service(meta={"name": "shop-postgresql"}, ports=[{"port": 5432}]), tree


def reading(key, ready="True", **options):
    env = [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "web", "key": key, **options}}}]
    tree = pod_with(containers=[{**CONTAINERS[0], "env": env}])
    tree["status"] |= condition("Ready", ready)
    return obj("Secret", stringData={"password": "a\n"}), tree


def binding(kind="ClusterRole", role="view", meta=None, **account):
    subjects = [{"kind": "ServiceAccount", "name": "default", **account}]
    return obj("RoleBinding", meta, roleRef={"kind": kind, "name": role}, subjects=subjects)


CONFIG = obj("ConfigMap", data={"app.yaml": ""})
ACCOUNT = obj("ServiceAccount", {"name": "default"})
APP = (pod(), service())
TLS = [{"secretName": "web"}]
HELM = {"labels": {"app.kubernetes.io/managed-by": "Helm"}}
MIDDLEWARE = "traefik.ingress.kubernetes.io/router.middlewares"
FAILED = {"ports": [{"port": 80, "protocol": "TCP", "error": "NotServed"}]}
EXPOSED = (pod(), service(type="NodePort"))
TYPO = {"matchLabels": {"app": "wbe"}}
HOST_PORT = [{"name": "c", "image": "other", "ports": [{"containerPort": 80, "hostPort": 81}]}]
LOCAL = (pod(), service(internalTrafficPolicy="Local"))
HEADLESS = service(clusterIP="None", meta=HELM)
MEMBER = pod_with(name="web-0", subdomain="web")
STRAY = pod_with(name="web-0", subdomain="web-headless")
CASES = {
    "prefix": ("ServiceNameNotResolved", "shop-postgresql", *database_client(DB_HOST="postgresql")),
    "stem": ("ServiceNameNotResolved", "shop-postgresql", *database_client(PGHOST="old-postgres")),
    "same-port": ("ServiceNameNotResolved", "shop-postgresql", *database_client(URL="pg://db:5432/a")),
    "unrelated": ("", "", *database_client(A_HOST="nas", B="s3://shop/a", C="postgres:16", D="postgresql")),
    "crlf": ("ScriptHasWindowsLineEnds", "run in ConfigMap", *failed_script("#!/bin/python\r\n")),
    "lf": ("", "", *failed_script("#!/bin/sh\n")),
    "failing": (
        "BackendFailing",
        "appProtocol",
        *APP,
        ingress("n", entry={"ports": [FAILED["ports"][0] | {"error": "BackendFailing"}]}),
    ),
    "peer-name": ("", "", MEMBER, HEADLESS, caller("web-0.web:80 web-1.web.peer-name.svc:81")),
    "other-subdomain": ("PodNameNotResolved", "web-headless", STRAY, service(clusterIP="None")),
    "unused-subdomain": ("", "", STRAY, HEADLESS),
    "used-subdomain": ("PodNameNotResolved", "web-headless", STRAY, HEADLESS, caller("web-0.web:80")),
    "not-headless": ("PodNameNotResolved", "clusterIP: None", MEMBER, service(), caller("web-0.web:80")),
    "short-typo": ("ServiceNameNotResolved", "named web", *APP, caller("db://me:12@wbe:80/a")),
    "elsewhere": ("ServiceNameNotResolved", "another namespace", caller("http://web/")),
    "no-service": ("ServiceNameNotResolved", "a/db does not", caller("'db.a.svc.cluster.local:80'")),
    "optional-service": ("", "", caller("db.a.svc web:80") | {"metadata": {"name": "a", **HELM}}),
    "no-address": ("", "", *APP, caller("web:16 http://web.home/ nas:80 $(A).b.c.svc 192.0.2.1:80 .svc")),
    "old-ip": (
        "ServiceNameNotResolved",
        "cluster IP",
        obj("ServiceCIDR", spec={"cidrs": ["10.96.0.0/16"]}),
        caller("http://10.96.0.9/"),
    ),
    "host-variable": (
        "ServiceNameNotResolved",
        "wbe",
        service(),
        obj("ConfigMap", data={"DB_HOST": "wbe"}),
        pod_with(containers=[{**CONTAINERS[0], "envFrom": [{"configMapRef": {"name": "web"}}]}]),
    ),
    "client-port": ("ServicePortMissing", "only port 80", pod(), service(8080), caller("web:8080")),
    "admitted": ("", "", *APP, caller("web:80"), admit({"podSelector": {}})),
    "not-admitted": (
        "PolicyBlocksClient",
        "no ingress",
        *APP,
        caller("web:80"),
        admit({"podSelector": {"matchLabels": WEB}}),
    ),
    "no-egress": ("PolicyBlocksClient", "no egress", *APP, caller("web:80"), policy("Egress")),
    "short-alias": ("ExternalNameWrong", "full name", service(type="ExternalName", externalName="web.alias")),
    "tls-host": ("TlsHostDiffers", "z.example", *APP, ingress("tls", tls=[{"hosts": ["z.example.com"]}])),
    "local-near": ("", "", *LOCAL, caller("web:80")),
    "local-far": ("ServiceNotOnNode", "pi2", *LOCAL, caller("http://web:80/", nodeName="pi2")),
    "host-dns": ("ServiceNameNotResolved", "WithHostNet", *APP, caller("web:80", hostNetwork=True)),
    "lan-host": ("", "", *APP, caller("web:81 my.web:80", hostNetwork=True)),
    "public-dns": (
        "ServiceNameNotResolved",
        "",
        caller("a.b.svc", dnsPolicy="None", dnsConfig={"nameservers": ["1.1.1.1"]}),
    ),
    "own-dns": ("", "", caller("web.alias.svc", dnsPolicy="None", dnsConfig={"nameservers": ["10.96.0.10"]})),
    "broad": ("ServiceSelectsOtherPods", "Pod db", *APP, pod("5432/TCP", name="db")),
    "two-apps": ("ServiceSelectsSeveralApps", "Pod db", *APP, pod_with(name="db", containers=HOST_PORT)),
    "only-database": ("ServiceTargetPortWrong", "edit", pod("5432/TCP", name="db"), EXPOSED[1]),
    "no-socket": ("ServiceTargetPortWrong", "logs", pod(""), service()),
    "second-name": ("ServiceTargetPortWrong", "htpp", pod(), service(80, "htpp", meta=HELM)),
    "second-number": ("ServicePortClosed", "9001", pod("80/TCP, 9000/TCP"), service(80, 9001)),
    "headless": ("ServiceTargetOnLoopback", "", pod("127.0.0.1:80/TCP"), service(clusterIP="None")),
    "metrics": ("", "", pod("80/TCP"), service(), service(9090, meta={"name": "metrics", **HELM})),
    "chart-typo": ("ServiceSelectsNoPod", "app=web", pod(), service(meta=HELM, selector={"app": "wbe"})),
    "hanging": ("AppNotAccepting", "80/TCP", pod("80/TCP (not accepting), 81/TCP"), service()),
    "host-port": ("HostPortClosed", "90/TCP", pod_with("90/TCP", containers=HOST_PORT)),
    "alias": ("", "", *APP, alias("web.alias")),
    "alias-typo": ("ExternalNameWrong", "did you mean web.alias", alias("wbe.alias")),
    "subdomain": ("PodNameNotResolved", "wbe", pod_with(subdomain="wbe"), service(clusterIP="None")),
    "node-dns": (
        "ServiceNameNotResolved",
        "dnsPolicy",
        pod_with(dnsPolicy="Default", containers=[{**CONTAINERS[0], "args": ["web.alias.svc"]}]),
    ),
    "only-pods": ("ServiceBlockedByPolicy", "edit", *EXPOSED, admit({"namespaceSelector": {}})),
    "lan": ("", "", *EXPOSED, admit(block("192.0.2.77/32"), port="http")),
    "old-lan": ("ServiceMayBeBlocked", "192.0.2.2", *EXPOSED, admit(block("198.51.100.0/24"))),
    "old-range": (
        "SourceRangesExcludeLan",
        "",
        pod(),
        {
            **load_balancer("192.0.2.51"),
            "spec": {**load_balancer("")["spec"], "loadBalancerSourceRanges": ["198.51.100.0/24"]},
        },
    ),
    "policy-port": ("ServiceMayBeBlocked", "8080", pod(), service(8080), admit()),
    "peer": ("SelectorMatchesNothing", "wbe", *APP, admit({"podSelector": TYPO})),
    "policy-typo": ("SelectorMatchesNothing", "wbe", pod(), policy("Ingress", podSelector=TYPO)),
    "budget-typo": (
        "SelectorMatchesNothing",
        "wbe",
        pod(),
        obj("PodDisruptionBudget", spec={"selector": TYPO}),
    ),
    "one-address": (
        "",
        "",
        pod(),
        policy("Egress", egress=[{"to": [block("192.0.2.9/32")], "ports": [{"port": 1883}]}]),
    ),
    "working": ("", "", *APP, secret(*GOOD), ingress("a", tls=TLS), waves("canary"), budget(2)),
    "scaled-to-zero": ("", "", deployment(), service(), autoscaler("ScalingDisabled")),
    "suspended": ("", "", cron_job(suspend=True), service(), claim("local-path")),
    "external": (
        "BadBackend",
        "allow-external-names",
        service(type="ExternalName", externalName="example.com"),
        ingress("b"),
    ),
    "chart": ("", "", service(meta=HELM)),
    "undeclared-port": ("", "", pod(), service(8080)),
    "optional-port": ("", "", pod("80/TCP, 9000/TCP"), service("http", 443, "metrics", meta=HELM)),
    "isolated": ("", "", *APP, policy("Egress")),
    "ingress-on-own-node": ("", "", *APP, policy("Ingress"), ingress("c", entry={"ip": "192.0.2.2"})),
    "typo": (
        "ServiceSelectsNoPod",
        "Deployment web, with app=web",
        deployment(),
        service(selector={"app": "wbe"}),
    ),
    "exposed-chart": ("ServiceSelectsNoPod", "app=web", service(meta=HELM), ingress("d")),
    "no-selector": ("ServiceWithoutEndpoints", "no selector", service(selector={})),
    "port-number": ("ServiceTargetPortWrong", '"value":8080', pod("8080/TCP"), service()),
    "port-name": ("ServiceTargetPortWrong", "htp", pod(), service("htp")),
    "protocol": ("ServiceTargetPortWrong", '"value":"UDP"', pod("80/UDP"), service()),
    "udp-and-web": ("ServiceTargetPortWrong", '"value":"UDP"', pod("53/UDP, 8080/TCP"), dns("TCP")),
    "dns-tcp": ("DnsWithoutUdp", "53/TCP", pod(), dns("TCP")),
    "dns-two-services": ("", "", pod(), dns("TCP"), dns("UDP", "udp")),
    "dns-inner-udp": ("DnsWithoutUdp", "53/TCP", pod(), dns("TCP", type="NodePort"), dns("UDP", "udp")),
    "dns-headless": ("", "", pod(), dns("TCP", clusterIP="None")),
    "dns-host-tcp": ("DnsWithoutUdp", "protocol: UDP", dns_on_host("TCP")),
    "dns-name": ("DnsWithoutUdp", "53/TCP", pod(), service(ports=[{"name": "dns-udp", "port": 53}])),
    "dns-host-both": ("", "", dns_on_host("TCP", "UDP")),
    "routed-port": ("ServiceTargetPortWrong", "443", pod("80/TCP"), service(80, 443), ingress("e", port=81)),
    "loopback": ("ServiceTargetOnLoopback", "0.0.0.0", pod("127.0.0.1:80/TCP"), service()),
    "denied": ("ServiceBlockedByPolicy", "80/TCP", *APP, policy("Ingress"), ingress("f")),
    "no-dns": ("PolicyBlocksDns", "53/UDP", pod(), policy("Egress", egress=[{"ports": [{"port": 53}]}])),
    "lb-class": (
        "LoadBalancerPending",
        "a.io/b",
        pod(),
        service(type="LoadBalancer", loadBalancerClass="a.io/b"),
    ),
    "lb-address": (
        "LoadBalancerPending",
        "192.0.2.9",
        pod(),
        service(type="LoadBalancer", loadBalancerIP="192.0.2.9"),
    ),
    "lb-egress": (
        "LoadBalancerSettingIgnored",
        "kube-vip.io/egress",
        pod(),
        service(meta={"annotations": {"kube-vip.io/egress": "true"}}, type="LoadBalancer"),
    ),
    "backend": ("BadBackend", "did you mean webb", pod(), service(meta={"name": "webb"}), ingress("g")),
    "nginx": ("IngressClassNotServed", "nginx", *APP, ingress("h", ingressClassName="nginx")),
    "middleware": ("BadAnnotation", f"{MIDDLEWARE}-", *APP, ingress("i", annotations={MIDDLEWARE: "a"})),
    "no-secret": ("BadSecret", "secret tls web", *APP, ingress("j", tls=TLS)),
    "other-host": ("BadCertificate", "not for k.example.com", *APP, secret(*GOOD), ingress("k", tls=TLS)),
    "expired": (
        "BadCertificate",
        "expired",
        *APP,
        secret(*pair(NOW - timedelta(days=400))),
        ingress("l", tls=TLS),
    ),
    "proxy": ("NotServed", "No proxy", *APP, ingress("m", entry=FAILED)),
    "class": ("ClaimWithoutVolume", "classes: local-path", claim("longhorn")),
    "sub-path": ("", "", CONFIG, mounting("./app.yaml", configMap={"name": "web"})),
    "override": ("", "", configured(), override(node="pi")),
    "override-name": ("OverrideUnused", "uses ConfigMap wbe", configured(), override("wbe", node="pi")),
    "override-site": ("OverrideUnused", "no site north", configured(), override(site="north")),
    "override-scope": ("OverrideUnused", "either", configured(), override()),
    "override-policy": ("OverrideUnused", "no RolloutPolicy", configured(""), override(node="pi")),
    "override-twice": (
        "OverrideUnused",
        "older",
        configured(),
        override(node="pi"),
        override(name="z", node="pi"),
    ),
    "sub-path-typo": ("SubPathMissing", "app.yaml?", CONFIG, mounting("app.yml", configMap={"name": "web"})),
    "script": ("ScriptNotExecutable", "0644", script("/a/run.sh")),
    "executable": ("", "", script("/a/run.sh", defaultMode=0o755)),
    "interpreted": ("", "", script("sh", "/a/run.sh")),
    "chart-file": ("", "", obj("ConfigMap", HELM), mounting("extra", configMap={"name": "web"})),
    "deleted": ("ReferenceMissing", "Secret web", mounting(secret={"secretName": "web"})),
    "optional-key": ("", "", *reading("token", optional=True)),
    "optional-typo": ("ReferenceMissing", "pasword", *reading("pasword", optional=True)),
    "stripped": ("", "", *reading("password")),
    "line-break": ("SecretHasLineBreak", "web", *reading("password", "False")),
    "unmounted": (
        "ClaimNotMounted",
        "volume v",
        claim("local-path"),
        mounting(name="w", persistentVolumeClaim={"claimName": "web"}),
    ),
    "binding": ("", "", binding()),
    "chart-binding": ("", "", binding(role="optional", meta=HELM)),
    "role-kind": ("BindingGrantsNothing", "ClusterRole view does", binding("Role")),
    "account": ("BindingGrantsNothing", "account/default does", binding(namespace="other", meta=HELM)),
    "requests": ("AutoscalerFailing", "set resources deployment/web", autoscaler("FailedGetResourceMetric")),
    "drain": ("DrainBlocked", "node pi", pod(), budget(1)),
    "resize": ("UpdateNotApplied", "Pod web", {**pod(), "status": condition("PodResizePending", "True")}),
    "paused": ("RolloutPaused", "rollout resume", paused(updated=0)),
    "helm-pending": ("HelmReleasePending", "rollback web 9", *release("deployed", "pending-upgrade")),
    "helm-failed": ("HelmReleaseFailed", "history web", *release("failed")),
    "helm-repaired": ("", "", *release("failed", "deployed")),
    "on-delete": ("RolloutPaused", "type OnDelete", on_delete(updated=0)),
    "on-delete-updated": ("", "", on_delete(updated=1)),
    "two-scalers": (
        "AutoscalerLimited",
        "same target",
        *(autoscaler("ScalingDisabled") | {"metadata": {"name": name}} for name in "ab"),
    ),
    "paused-after-update": ("", "", paused(updated=1)),
    "at-ingress-address": ("PortTaken", "192.0.2.1", pod(), load_balancer("192.0.2.1")),
    "host-port-of-ingress": (
        "PortTaken",
        "192.0.2.1",
        pod_with(containers=[{"name": "c", "image": "i", "ports": [{"containerPort": 80, "hostPort": 80}]}])
        | {"status": {"hostIP": "192.0.2.1"}},
    ),
    "at-own-address": ("", "", pod(), load_balancer("192.0.2.50")),
    "overdue": ("CronJobNotRunning", "has not started", cron_job()),
    "no-node": ("ServiceWithoutNodes", "ring=canary?", daemon_set("canery"), service()),
    "has-node": ("", "", daemon_set("canary"), service()),
    "optional-daemon": ("", "", daemon_set("gpu"), service(meta=HELM)),
    "wave": ("WaveSelectsNoNode", "wave a", waves("canery")),
    "misspelled": (
        "AnnotationIgnored",
        "edgekube.io/when-offline",
        pod(annotations={"edgekube.io/whenOffline": "stop"}),
    ),
}
"""The expected reason, a part of the expected text, and the objects, by namespace."""


class Harness:
    def __init__(self, client, scheme, objects):
        self.client = client
        self.scheme = scheme
        self.objects = objects
        self.checks = list(objects.checks())

    def locate(self, kind, namespace="default", name="web"):
        resource = max((each for each in self.scheme if each.kind == kind), key=lambda each: each.version)
        return replace(resource, type=JsonObject), Key(namespace if resource.namespaced else "", name)

    async def create(self, *trees, namespace="default"):
        for tree in trees:
            meta = tree["metadata"]
            resource, key = self.locate(tree["kind"], meta.get("namespace", namespace), meta["name"])
            await self.client.post(
                resource, Key(key.namespace, ""), "", {"apiVersion": resource.api_version, **tree}
            )
            if "status" in tree and not resource.custom:
                await self.client.patch(resource, key, {"status": tree["status"]}, subresource="status")

    async def problems(self):
        await asyncio.sleep(2)
        await self.objects.poll()
        return [problem for check in self.checks for problem in check.find()]

    async def reasons(self):
        return sorted(each.reason for each in await self.problems())


@pytest.fixture
async def cluster(api_server, api_client):
    informers = Informers(api_client)
    objects = ObjectChecks(api_client, informers, clock=lambda: time.time() + 600)
    harness = Harness(api_client, api_server.scheme, objects)
    options = ControllerOptions(
        cloud=EdgeCloud(),
        scheme=api_server.scheme,
        problems=objects.reported,
        on_object_change=objects.inspector.observe,
    )
    context = ControllerContext(api_client, informers, options, EventBroadcaster(api_client, time.time))
    await ensure_class(api_client)
    await harness.create(
        ACCOUNT,
        obj("Node", {"name": "pi", "labels": {"ring": "canary"}}, spec={"unschedulable": True}),
    )
    async with tasks_of(
        load_balancers.build(context).run(), GarbageCollector(context).run(), informers.run()
    ):
        yield harness


async def test_each_mistake_has_one_problem_which_the_printed_patch_ends(cluster):
    for name, (_, _, *trees) in CASES.items():
        await cluster.create(obj("Namespace", {"name": name}), ACCOUNT, *trees, namespace=name)
    found = await cluster.problems()
    expected = [(name, reason) for name, (reason, *_) in CASES.items() if reason]
    assert sorted((each.subject.namespace, each.reason) for each in found) == sorted(expected)

    patched = set()
    for problem in found:
        namespace = problem.subject.namespace
        assert CASES[namespace][1] in str(problem)
        if " patch " in str(problem) and (patch := json.loads(problem.values.get("patch", "null"))):
            kind = "NetworkPolicy" if "policy" in problem.values else problem.subject.kind
            form = "json" if isinstance(patch, list) else "merge"
            await cluster.client.patch(
                *cluster.locate(kind, namespace), patch, kind=f"application/{form}-patch+json"
            )
            patched.add(namespace)
    await cluster.client.delete(*cluster.locate("Service", "lb-address"))
    ports = {"port-number", "protocol", "udp-and-web", "dns-tcp", "dns-inner-udp", "dns-name"}
    assert patched == {"typo", "chart-typo", "denied", "no-dns", "nginx", *ports}
    assert not {*patched, "lb-address"} & {each.subject.namespace for each in await cluster.problems()}


async def test_volume_is_bypassed_when_its_claim_gets_a_new_one(cluster):
    spec = {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/a"}}
    await cluster.create(obj("PersistentVolume", spec=spec), claim("local-path"))
    assert await cluster.reasons() == []
    target = cluster.locate("PersistentVolumeClaim")
    bound = await cluster.client.patch(*target, {"status": {"phase": "Bound"}}, subresource="status")
    await cluster.client.patch(*target, {"spec": {"volumeName": f"pvc-{bound['metadata']['uid']}"}})
    assert await cluster.reasons() == ["VolumeBypassed"]


async def test_namespace_is_a_problem_until_its_restore_has_finished(cluster):
    await cluster.create(obj("Namespace", {"name": "shop", "annotations": {"edgekube.io/restore-of": "1"}}))
    (problem,) = await cluster.problems()
    assert problem.fix[1] == "edgekube backup restore --all --namespace shop --resume"
    await cluster.client.patch(*cluster.locate("Namespace", "", "shop"), {"metadata": {"annotations": None}})
    assert await cluster.reasons() == []


async def test_settings_for_coredns_are_reported_as_ignored(cluster):
    await cluster.create(obj("ConfigMap", {"name": "coredns-custom"}), namespace="kube-system")
    assert await cluster.reasons() == ["DnsSettingsIgnored"]


@pytest.mark.parametrize(
    ("settings", "variant"),
    [
        ({}, "Unserved"),
        ({"disable": ("servicelb",)}, "Disabled"),
        ({"external_cloud": True}, "ExternalCloud"),
    ],
)
async def test_pending_load_balancer_names_the_setting_of_the_server(
    api_server, api_client, settings, variant
):
    informers = Informers(api_client)
    harness = Harness(api_client, api_server.scheme, ObjectChecks(api_client, informers, **settings))
    await harness.create(ACCOUNT, pod(), service(type="LoadBalancer"))
    async with tasks_of(informers.run()):
        assert [(each.reason, each.variant) for each in await harness.problems()] == [
            ("LoadBalancerPending", variant)
        ]


async def test_printed_patch_adds_the_udp_host_port_to_a_workload(cluster):
    running = dns_on_host("TCP")
    spec = {**deployment()["spec"], "template": {**TEMPLATE, "spec": running["spec"]}}
    await cluster.create(obj("StatefulSet", spec=spec))
    target = cluster.locate("StatefulSet")
    uid = (await cluster.client.get(*target))["metadata"]["uid"]
    owner = {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "web", "uid": uid, "controller": True}
    await cluster.create(running | {"metadata": {"name": "web-0", "ownerReferences": [owner]}})
    (problem,) = await cluster.problems()
    assert "patch statefulset/web" in str(problem)
    patch = json.loads(problem.values["patch"])
    patched = await cluster.client.patch(*target, patch, kind="application/json-patch+json")
    ports = patched["spec"]["template"]["spec"]["containers"][0]["ports"]
    assert [(each["hostPort"], each["protocol"]) for each in ports] == [(53, "TCP"), (53, "UDP")]


async def test_one_wrong_port_does_not_hide_another(cluster):
    await cluster.create(pod(), service(80, "htpp", "metrics"))
    assert await cluster.reasons() == ["ServicePortClosed", "ServiceTargetPortWrong"]


async def test_expensive_namespace_neither_blocks_the_server_nor_hides_other_problems(cluster, monkeypatch):
    await cluster.create(obj("Namespace", {"name": "evil"}), ACCOUNT, namespace="evil")
    await cluster.create(pod("1/TCP"), service(*range(2, 1002)), namespace="evil")
    await cluster.create(pod(), service("htpp"))
    monkeypatch.setattr("edgekube.server.checks.cluster.NAMESPACE_CPU_SECONDS", 0.3)
    found = {(each.subject.namespace, each.reason) for each in await cluster.problems()}
    assert found == {("evil", "CheckTooExpensive"), ("default", "ServiceTargetPortWrong")}

    await cluster.client.delete(*cluster.locate("Service", "evil"))
    assert await cluster.reasons() == ["ServiceTargetPortWrong"]


@pytest.mark.parametrize(("namespace", "is_quoted"), [("default", True), ("evil", False)])
async def test_problem_quotes_only_events_from_the_namespace_of_its_object(cluster, namespace, is_quoted):
    storage_class = obj("StorageClass", {"name": "nas"}, provisioner="nas.example/nfs")
    await cluster.create(obj("Namespace", {"name": "evil"}), storage_class, claim("nas"))
    uid = (await cluster.client.get(*cluster.locate("PersistentVolumeClaim")))["metadata"]["uid"]
    about = {"namespace": namespace, "uid": uid}
    event = obj("Event", involvedObject=about, type="Warning", reason="ProvisioningFailed", message="Forged.")
    await cluster.create(event, namespace=namespace)
    (problem,) = await cluster.problems()
    assert ("Forged." in problem.message) == is_quoted


async def test_number_of_problems_does_not_grow_with_the_square_of_the_objects(cluster):
    spec = autoscaler("")["spec"]
    await cluster.create(*(obj("HorizontalPodAutoscaler", {"name": f"a{n}"}, spec=spec) for n in range(60)))
    found = await cluster.problems()
    assert len({each.subject for each in found}) == 59
    assert len(found) < 1000


@pytest.mark.parametrize(("seconds", "expected"), [(200, []), (900, ["CronJobNotRunning"])])
async def test_job_may_block_only_ten_runs_of_its_cron_job(cluster, seconds, expected):
    await cluster.create(busy_cron_job(seconds))
    assert await cluster.reasons() == expected


async def test_ingresses_without_a_proxy_have_one_cause(cluster):
    await cluster.create(
        *APP, *({**ingress(name, entry=FAILED), "metadata": {"name": name}} for name in "ab")
    )
    assert [each.subject.kind for each in await cluster.problems() if not each.caused_by] == ["IngressClass"]


async def test_leftovers_of_an_add_on_are_problems_until_it_runs(cluster):
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    definition = {
        "group": "traefik.io",
        "scope": "Namespaced",
        "names": {"kind": "IngressRoute", "plural": "ingressroutes"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    hook = {
        "name": "a.example.com",
        "clientConfig": {"service": {"namespace": "default", "name": "web"}},
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    }
    await cluster.create(
        obj("CustomResourceDefinition", {"name": "ingressroutes.traefik.io"}, spec=definition)
    )
    assert await cluster.reasons() == []
    await cluster.create(
        obj("IngressRoute", status=condition("Ready", "False")),
        obj("ValidatingWebhookConfiguration", webhooks=[hook]),
        obj("ConfigMap", {"finalizers": ["example.com/cleanup"]}),
        obj(
            "ConfigMap", {"namespace": "kube-system", "name": "cloud-config"}, data={"pool.a": "192.0.2.1-9"}
        ),
        pod(),
    )
    await cluster.client.delete(*cluster.locate("ConfigMap"))
    assert await cluster.reasons() == [
        "AddOnMissing",
        "BadCloudConfig",
        "DeletionStuck",
        "ObjectNotReady",
        "WebhookWithoutService",
    ]

    account = {"kind": "ServiceAccount", "namespace": "default", "name": "default"}
    await cluster.create(
        obj(
            "ClusterRoleBinding", roleRef={"kind": "ClusterRole", "name": "cluster-admin"}, subjects=[account]
        ),
        service(),
        ingress("a", ingressClassName="nginx", annotations={MIDDLEWARE: "a"}),
    )
    await cluster.client.patch(*cluster.locate("IngressRoute"), {"status": "any shape"})
    await cluster.client.patch(*cluster.locate("ConfigMap"), {"metadata": {"finalizers": None}})
    await cluster.client.delete(*cluster.locate("ConfigMap", "kube-system", "cloud-config"))
    assert await cluster.reasons() == ["AddOnMissing", "IngressClassNotServed"]
    await cluster.create(pod(name="traefik"))
    assert await cluster.reasons() == []


@pytest.mark.parametrize(("family", "expected"), [("IPv4", []), ("IPv6", ["ServiceFamilyWrong"])])
def test_app_without_ipv6_fails_only_an_ipv6_service(family, expected):
    pods = [msgspec.convert(pod("80/TCP (IPv4 only)"), core_v1.Pod)]
    cluster = SimpleNamespace(pods_of=lambda _: pods, within=lambda *_: ())
    found = check_service(msgspec.convert(service(ipFamilies=[family]), core_v1.Service), cluster)
    assert [each.reason for each in found] == expected


async def test_failing_conversion_webhook_is_a_problem_only_if_a_list_needs_it(cluster):
    webhook = {
        "conversionReviewVersions": ["v1"],
        "clientConfig": {"service": {"namespace": "a", "name": "b"}},
    }
    spec = {
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [version("v1alpha1", storage=False), version("v1")],
        "conversion": {"strategy": "Webhook", "webhook": webhook},
    }

    async def reasons_with(change):
        await cluster.client.patch(DEFINITIONS, WIDGETS, {"spec": change})
        await asyncio.sleep(30)
        return await cluster.reasons()

    await cluster.client.create(DEFINITIONS, {"metadata": {"name": WIDGETS.name}, "spec": spec})
    await asyncio.sleep(2)
    await create_widget(cluster, cluster.scheme.by_path("example.com", "v1", "widgets"), "a")
    assert await cluster.reasons() == []
    newer = [version("v1"), version("v2", storage=False)]
    assert await reasons_with({"versions": newer}) == ["ConversionFailing"]
    assert await reasons_with(spec) == []
