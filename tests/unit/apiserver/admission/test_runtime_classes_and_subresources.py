"""Tests of admission for RuntimeClasses, claim expansion, new nodes and subresources.

The last tests check what admission and authentication record in the audit log.
"""

import asyncio
from types import MappingProxyType

import aiohttp
import msgspec
import pytest
from yarl import URL

from edgekube.api.errors import NotFound
from edgekube.apiserver.audit.auditor import Auditor
from edgekube.apiserver.audit.log_backend import LogBackend, LogFile
from edgekube.apiserver.audit.policy import policy_of
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.dialer.service_dialer import ServiceDialer
from edgekube.apiserver.endpoints.connect_admission import options_of
from edgekube.apiserver.kubelet.endpoints import KubeletEndpoints
from edgekube.apiserver.kubelet.pod_streams import PodStreamHandler
from edgekube.apiserver.proxy.handler import ProxyHandler
from tests.support.apiserver.admission import MAPS, POLICY, bind, binding, config
from tests.support.apiserver.api import ADMIN
from tests.support.apiserver.webhook_server import allow, change, deny, register

DEFAULT = "/api/v1/namespaces/default"
PODS = f"{DEFAULT}/pods"
NODES = "/api/v1/nodes"
CLAIMS = f"{DEFAULT}/persistentvolumeclaims"
CLASSES = "/apis/node.k8s.io/v1/runtimeclasses"


# ---- runtime classes ----


@pytest.fixture
async def classes(api, account):
    await api.post(
        CLASSES,
        {
            "metadata": {"name": "kata"},
            "handler": "kata",
            "overhead": {"podFixed": {"cpu": "250m", "memory": "64Mi"}},
            "scheduling": {
                "nodeSelector": {"virt": "yes"},
                "tolerations": [{"key": "virt", "operator": "Exists", "effect": "NoSchedule"}],
            },
        },
    )
    await api.post(CLASSES, {"metadata": {"name": "plain"}, "handler": "crun"})
    return api


async def test_runtime_class_adds_overhead_node_selector_and_tolerations_to_pod(classes, pod):
    own = {"key": "own", "operator": "Exists"}
    spec = {"runtimeClassName": "kata", "nodeSelector": {"disk": "ssd"}, "tolerations": [own]}
    result = (await classes.post(PODS, pod("a", **spec)))["spec"]
    assert result["overhead"] == {"cpu": "250m", "memory": "64Mi"}
    assert result["nodeSelector"] == {"disk": "ssd", "virt": "yes"}
    virt = {"key": "virt", "operator": "Exists", "effect": "NoSchedule"}
    assert result["tolerations"][0] == own
    assert virt in result["tolerations"]
    same = pod("b", runtimeClassName="kata", overhead={"cpu": "0.25", "memory": "65536Ki"})
    assert (await classes.post(PODS, same))["spec"]["overhead"] == {"cpu": "250m", "memory": "64Mi"}
    assert "overhead" not in (await classes.post(PODS, pod("c", runtimeClassName="plain")))["spec"]


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"runtimeClassName": "none"}, 'pod rejected: RuntimeClass "none" not found'),
        (
            {"runtimeClassName": "kata", "overhead": {"cpu": "1"}},
            "doesn't match RuntimeClass's defined Overhead",
        ),
        ({"runtimeClassName": "plain", "overhead": {"cpu": "1"}}, "without corresponding RuntimeClass"),
        ({"overhead": {"cpu": "1"}}, "Pod Overhead set without corresponding RuntimeClass defined Overhead"),
        (
            {"runtimeClassName": "kata", "nodeSelector": {"virt": "no"}},
            "conflict: runtimeClass.scheduling.nodeSelector",
        ),
    ],
)
async def test_pod_that_conflicts_with_its_runtime_class_is_rejected(classes, pod, spec, message):
    assert message in (await classes.post(PODS, pod("a", **spec), 403))["message"]


# ---- claims and nodes ----


async def test_pvc_can_be_expanded_only_if_its_storage_class_allows_it(api):
    storage = "/apis/storage.k8s.io/v1/storageclasses"
    for name, expands in (("fixed", False), ("elastic", True)):
        await api.post(
            storage, {"metadata": {"name": name}, "provisioner": "x.io/y", "allowVolumeExpansion": expands}
        )
        spec = {
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": name,
            "resources": {"requests": {"storage": "1Gi"}},
        }
        result = await api.post(CLAIMS, {"metadata": {"name": name}, "spec": spec})
        result["spec"]["volumeName"] = f"pv-{name}"
        result = await api.put(f"{CLAIMS}/{name}", result)
        await api.put(f"{CLAIMS}/{name}/status", result | {"status": {"phase": "Bound"}})
    grown = {"spec": {"resources": {"requests": {"storage": "2Gi"}}}}
    status = await api.patch(f"{CLAIMS}/fixed", grown, 403)
    assert "the storageclass that provisions the pvc must support resize" in status["message"]
    result = await api.patch(f"{CLAIMS}/elastic", grown)
    assert result["spec"]["resources"]["requests"]["storage"] == "2Gi"
    await api.patch(f"{CLAIMS}/fixed", {"metadata": {"labels": {"a": "b"}}})


async def test_new_node_gets_the_not_ready_taint(api):
    result = await api.post(NODES, {"metadata": {"name": "n"}})
    assert result["spec"]["taints"] == [{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]
    await api.patch(f"{NODES}/n", {"spec": {"taints": None}})
    assert "taints" not in (await api.get(f"{NODES}/n"))["spec"]
    own = [{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]
    assert (await api.post(NODES, {"metadata": {"name": "m"}, "spec": {"taints": own}}))["spec"][
        "taints"
    ] == own


# ---- subresources ----


def rules(group, *resources, operations=("*",)):
    return [
        {
            "operations": list(operations),
            "apiGroups": [group],
            "apiVersions": ["v1"],
            "resources": list(resources),
        }
    ]


async def test_webhook_receives_scale_objects_for_the_scale_subresource(api, webhooks, deployment):
    hook = webhooks.hook("/check", allow, rules=rules("apps", "deployments/scale"))
    await register(api, "Validating", "v", hook)
    path = "/apis/apps/v1/namespaces/default/deployments"
    await api.post(path, deployment("web", replicas=1))
    await api.patch(f"{path}/web/scale", {"spec": {"replicas": 3}})
    ((_, review),) = webhooks.requests
    assert review["kind"] == {"group": "autoscaling", "version": "v1", "kind": "Scale"}
    assert (review["resource"]["resource"], review["subResource"]) == ("deployments", "scale")
    assert (review["oldObject"]["spec"], review["object"]["spec"]) == ({"replicas": 1}, {"replicas": 3})
    assert (review["operation"], review["name"]) == ("UPDATE", "web")
    webhooks.handlers["/check"] = deny("enough")
    assert "enough" in (await api.patch(f"{path}/web/scale", {"spec": {"replicas": 9}}, 400))["message"]
    assert (await api.get(f"{path}/web"))["spec"]["replicas"] == 3


async def test_mutating_webhook_can_change_a_scale_request(api, webhooks, deployment):
    more = {"op": "replace", "path": "/spec/replicas", "value": 2}
    hook = webhooks.hook("/cap", change(more), rules=rules("apps", "deployments/scale"))
    await register(api, "Mutating", "m", hook)
    path = "/apis/apps/v1/namespaces/default/deployments"
    await api.post(path, deployment("web", replicas=1))
    assert (await api.patch(f"{path}/web/scale", {"spec": {"replicas": 9}}))["spec"]["replicas"] == 2


async def test_webhook_is_called_once_for_an_eviction(api, webhooks, account, pod):
    hook = webhooks.hook(
        "/check", allow, rules=rules("", "pods", "pods/*", operations=["CREATE", "DELETE", "UPDATE"])
    )
    await api.post(PODS, pod("a"))
    await register(api, "Validating", "v", hook)
    eviction = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": "a", "namespace": "default"},
    }
    webhooks.handlers["/check"] = deny("stay")
    assert "stay" in (await api.post(f"{PODS}/a/eviction", eviction, 400))["message"]
    webhooks.handlers["/check"] = allow
    webhooks.requests.clear()
    await api.post(f"{PODS}/a/eviction", eviction)
    assert [(w["operation"], w.get("subResource"), w["kind"]["kind"]) for _, w in webhooks.requests] == [
        ("CREATE", "eviction", "Eviction")
    ]


@pytest.mark.parametrize("path", [f"{PODS}/a/binding", f"{DEFAULT}/bindings"])
async def test_webhook_receives_and_can_deny_pod_bindings(api, webhooks, account, pod, path):
    hook = webhooks.hook("/check", allow, rules=rules("", "pods/binding", operations=["CREATE"]))
    await api.post(PODS, pod("a"))
    await register(api, "Validating", "v", hook)
    bound = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "a"}, "target": {"name": "n1"}}
    webhooks.handlers["/check"] = deny("not there")
    assert "not there" in (await api.post(path, bound, 400))["message"]
    assert "nodeName" not in (await api.get(f"{PODS}/a"))["spec"]
    webhooks.handlers["/check"] = allow
    await api.post(path, bound)
    assert webhooks.requests[-1][1]["object"]["target"] == {"name": "n1"}
    assert webhooks.requests[-1][1]["kind"]["kind"] == "Binding"


async def test_binding_cannot_select_an_apparmor_profile(api, account, pod):
    await api.post(PODS, pod("a"))
    for key, code in (("container.apparmor.security.beta.kubernetes.io/c", 400), ("other", 201)):
        meta = {"name": "a", "annotations": {key: "unconfined"}}
        bound = {"apiVersion": "v1", "kind": "Binding", "metadata": meta, "target": {"name": "n1"}}
        await api.post(f"{PODS}/a/binding", bound, code)
    assert (await api.get(f"{PODS}/a"))["metadata"]["annotations"] == {"other": "unconfined"}


class Stream:
    """A fake connection with only the attributes that are read before a stream starts."""

    headers = MappingProxyType({})

    def __init__(self, query="container=c&command=sh&command=-c&stdin=true&tty=0"):
        self.query = URL(f"/?{query}", encoded=True).query


@pytest.mark.parametrize("subresource", ["exec", "attach", "portforward"])
async def test_exec_attach_and_port_forward_are_sent_to_admission_webhooks(
    api, webhooks, account, pod, subresource
):
    hook = webhooks.hook(
        "/check", deny("no way in"), rules=rules("", f"pods/{subresource}", operations=["CONNECT"])
    )
    await api.post(PODS, pod("a", nodeName="n1"))
    await register(api, "Validating", "v", hook)
    request = _request(api, f"{PODS}/a/{subresource}")
    with pytest.raises(Exception, match="no way in"):
        await PodStreamHandler(api.server.handler, None).serve(Stream(), request)
    ((_, review),) = webhooks.requests
    assert (review["operation"], review["subResource"], review["name"]) == ("CONNECT", subresource, "a")
    kind = {"exec": "PodExecOptions", "attach": "PodAttachOptions", "portforward": "PodPortForwardOptions"}[
        subresource
    ]
    assert review["kind"]["kind"] == review["object"]["kind"] == kind
    assert (review["object"]["container"], review["object"]["stdin"]) == ("c", True)
    assert review["object"].get("command") == ["sh", "-c"]


def _request(_api, path):
    return Request(method="POST", path=path, user=ADMIN)


async def test_validating_admission_policy_can_deny_pod_exec(api, account, pod):
    policy = msgspec.json.decode(msgspec.json.encode(POLICY))
    policy["spec"] |= {
        "matchConstraints": {"resourceRules": rules("", "pods/exec", operations=["CONNECT"])},
        "variables": [],
        "validations": [{"expression": "object.container != 'c'", "message": "not into c"}],
    }
    await bind(api, policy, binding("Deny"))
    await api.post(PODS, pod("a", nodeName="n1"))
    with pytest.raises(Exception, match="not into c"):
        await PodStreamHandler(api.server.handler, None).serve(Stream(), _request(api, f"{PODS}/a/exec"))


@pytest.mark.attack("user", "bypasses an admission check through a second path")
async def test_admission_reviews_the_same_exec_options_that_the_node_receives(api, webhooks, account, pod):
    hook = webhooks.hook("/check", deny("no way in"), rules=rules("", "pods/exec", operations=["CONNECT"]))
    await api.post(PODS, pod("a", nodeName="n1"))
    await register(api, "Validating", "v", hook)
    stream = Stream("container=c&container=harmless&command=%256cs&stdout=1&tty=0&tty=1")
    with pytest.raises(Exception, match="no way in"):
        await PodStreamHandler(api.server.handler, None).serve(stream, _request(api, f"{PODS}/a/exec"))
    ((_, review),) = webhooks.requests
    assert [review["object"].get(name) for name in ("container", "command", "tty")] == ["c", ["%6cs"], None]


async def test_validating_admission_policy_can_deny_service_proxy(api):
    policy = msgspec.json.decode(msgspec.json.encode(POLICY))
    policy["spec"] |= {
        "matchConstraints": {"resourceRules": rules("", "services/proxy", operations=["CONNECT"])},
        "variables": [],
        "validations": [{"expression": "object.path != '/a/b'", "message": "not there"}],
    }
    await bind(api, policy, binding("Deny"))
    proxying = ProxyHandler(
        api.server.handler,
        ServiceDialer(api.server.services.registry.storage, None),
        KubeletEndpoints(api.server.handler, {}.get, open_stream=None),
        hold=lambda _size: None,
    )
    request = _request(api, f"{DEFAULT}/services/kubernetes/proxy/a/b")
    with pytest.raises(Exception, match="not there"):
        await proxying.serve(Stream(), request)
    with pytest.raises(NotFound):
        await proxying.serve(Stream(), _request(api, f"{DEFAULT}/services/none/proxy/a"))


def test_pod_port_forward_options_are_parsed_from_query_parameters():
    pairs = [("ports", "80,81"), ("ports", "82"), ("tty", "false"), ("stdout", "1"), ("other", "x")]
    assert options_of("PodPortForwardOptions", pairs) == {
        "kind": "PodPortForwardOptions",
        "apiVersion": "v1",
        "ports": [80, 81, 82],
        "stdout": True,
    }


# ---- audit annotations ----


def auditor(tmp_path):
    rules = {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [{"level": "Metadata"}]}
    return Auditor(
        policy_of(rules | {"omitStages": ["RequestReceived"]}), LogBackend(LogFile(path=tmp_path / "log"))
    )


async def events(tmp_path, predicate):
    """Wait until the audit log has events that match the predicate, and return them."""
    async with asyncio.timeout(30):
        while True:
            if (tmp_path / "log").exists():
                lines = [msgspec.json.decode(line) for line in (tmp_path / "log").read_bytes().splitlines()]
                if matching := [event for event in lines if predicate(event)]:
                    return matching
            await asyncio.sleep(0.02)


async def test_webhooks_and_policies_annotate_the_audit_event(make_server, start, webhooks, tmp_path):
    async with start(make_server(auditor=auditor(tmp_path))) as api:
        await api.post("/api/v1/namespaces", {"metadata": {"name": "default"}})
        hook = webhooks.hook("/check", lambda _review: {"allowed": True, "auditAnnotations": {"who": "me"}})
        await register(api, "Validating", "v", hook)
        policy = msgspec.json.decode(msgspec.json.encode(POLICY))
        policy["spec"]["auditAnnotations"] = [
            {"key": "count", "valueExpression": "'has ' + string(variables.count)"},
            {"key": "none", "valueExpression": "null"},
        ]
        await bind(api, policy, binding("Audit"))
        await api.post(MAPS, config(a="1", b="2"))
        (event,) = await events(tmp_path, lambda e: e.get("objectRef", {}).get("resource") == "configmaps")
    annotations = event["annotations"]
    assert annotations["check.example.com/who"] == "me"
    assert annotations["few/count"] == "has 2"
    assert "few/none" not in annotations
    (failure,) = msgspec.json.decode(annotations["validation.policy.admission.k8s.io/validation_failure"])
    assert failure == {
        "message": "too many: 2",
        "policy": "few",
        "binding": "b",
        "validationActions": ["Audit"],
    }


async def test_failed_authentication_is_recorded_in_the_audit_log(make_server, start, tmp_path):
    async with start(make_server(auditor=auditor(tmp_path))) as api:
        server = await asyncio.get_running_loop().create_server(api.server.http.protocols, "127.0.0.1", 0)
        address = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        headers = {"Authorization": "Bearer wrong"}
        async with aiohttp.ClientSession(address, headers=headers) as session, session.get(PODS) as response:
            assert response.status == 401
        (event,) = await events(tmp_path, lambda e: e["responseStatus"]["code"] == 401)
        server.close()
    assert (event["user"], event["stage"], event["requestURI"]) == ({}, "ResponseStarted", PODS)
    assert event["objectRef"]["resource"] == "pods"
