"""Test container environments, the downward API and variable expansion."""

import base64

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.kubelet.env.downward import PodPlacement, UnknownField, field_value, resource_value
from edgekube.agent.kubelet.env.environment import ConfigError, Sources, environment
from edgekube.agent.kubelet.env.expand import expand, missing
from edgekube.agent.kubelet.env.services import service_environment
from edgekube.api.resource import Key
from edgekube.api.types import core_v1

PLACEMENT = PodPlacement("10.244.0.5", "192.168.1.9", {"cpu": "4", "memory": "4Gi"})
CONFIG = {"metadata": {"name": "c", "namespace": "default"}, "data": {"a": "1", "b": "2"}}
SECRET = {
    "metadata": {"name": "s", "namespace": "default"},
    "data": {"pw": base64.b64encode(b"hush").decode()},
}


def sources(services=None):
    maps = {Key("default", "c"): msgspec.convert(CONFIG, core_v1.ConfigMap)}
    secrets = {Key("default", "s"): msgspec.convert(SECRET, core_v1.Secret)}
    return Sources(maps.get, secrets.get, services or {}, PLACEMENT)


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("$(A)", "1"),
        ("x$(A)y$(B)", "x1y2"),
        ("$(NOPE)", "$(NOPE)"),
        ("$$(A)", "$(A)"),
        ("$A", "$A"),
        ("$(A", "$(A"),
        ("$$$(A)", "$1"),
        ("$()", "$()"),
        ("100%", "100%"),
        ("$", "$"),
    ],
)
def test_env_variable_expansion_substitutes_references_and_handles_escapes(text, wanted):
    assert expand(text, {"A": "1", "B": "2"}) == wanted


@given(st.text(alphabet="abc() ", max_size=20))
def test_env_variable_expansion_leaves_text_without_dollar_signs_unchanged(text):
    assert expand(text, {"a": "1"}) == text


@pytest.mark.parametrize(
    ("container", "wanted"),
    [
        ({"env": [{"name": "A", "value": "1"}, {"name": "B", "value": "$(A)2"}]}, {"A": "1", "B": "12"}),
        ({"env": [{"name": "B", "value": "$(A)"}, {"name": "A", "value": "1"}]}, {"A": "1", "B": "$(A)"}),
        (
            {"envFrom": [{"configMapRef": {"name": "c"}}], "env": [{"name": "a", "value": "own"}]},
            {"a": "own", "b": "2"},
        ),
        ({"envFrom": [{"prefix": "P_", "secretRef": {"name": "s"}}]}, {"P_pw": "hush"}),
        ({"envFrom": [{"configMapRef": {"name": "no", "optional": True}}]}, {}),
        ({"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "s", "key": "pw"}}}]}, {"A": "hush"}),
        (
            {
                "env": [
                    {
                        "name": "A",
                        "valueFrom": {"configMapKeyRef": {"name": "c", "key": "x", "optional": True}},
                    }
                ]
            },
            {},
        ),
        (
            {"env": [{"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}]},
            {"A": "10.244.0.5"},
        ),
        (
            {"env": [{"name": "H", "value": "$(WEB_SERVICE_HOST)"}]},
            {"H": "10.96.0.9", "WEB_SERVICE_HOST": "10.96.0.9"},
        ),
    ],
)
def test_container_environment_resolves_env_and_env_from(pod_factory, container, wanted):
    pod = pod_factory({"containers": [{"name": "main", **container}]})
    services = {"WEB_SERVICE_HOST": "10.96.0.9"} if "WEB_SERVICE_HOST" in wanted else {}
    assert environment(pod, pod.spec.containers[0], sources(services)) == wanted


@pytest.mark.parametrize(
    ("container", "message"),
    [
        ({"envFrom": [{"configMapRef": {"name": "no"}}]}, 'configmap "no" not found'),
        ({"envFrom": [{"secretRef": {"name": "no"}}]}, 'secret "no" not found'),
        (
            {"env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "c", "key": "x"}}}]},
            "couldn't find key x in ConfigMap default/c",
        ),
        (
            {"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "s", "key": "x"}}}]},
            "couldn't find key x in Secret default/s",
        ),
    ],
)
def test_environment_error_names_missing_config_map_secret_or_key(pod_factory, container, message):
    pod = pod_factory({"containers": [{"name": "main", **container}]})
    with pytest.raises(ConfigError) as caught:
        environment(pod, pod.spec.containers[0], sources())
    assert str(caught.value) == message


@pytest.mark.parametrize(
    ("path", "wanted"),
    [
        ("metadata.name", "web"),
        ("metadata.uid", "uid-web"),
        ("metadata.labels['app']", "x"),
        ("metadata.labels['no']", ""),
        ("metadata.labels", 'app="x"\nquote="a\\"b"'),
        ("spec.host", "pi"),
        ("spec.nodeName", "pi"),
        ("status.hostIP", "192.168.1.9"),
    ],
)
def test_downward_api_returns_pod_field_values(pod_factory, path, wanted):
    assert field_value(pod_factory(labels={"app": "x", "quote": 'a"b'}), path, PLACEMENT) == wanted


def test_downward_api_rejects_unknown_field(pod_factory):
    with pytest.raises(UnknownField):
        field_value(pod_factory(), "spec.secrets", PLACEMENT)


@pytest.mark.parametrize(
    ("resource", "divisor", "wanted"),
    [
        ("limits.cpu", "", "1"),
        ("limits.cpu", "1m", "500"),
        ("requests.memory", "1Mi", "64"),
        ("requests.memory", "", "67108864"),
        ("limits.memory", "1Gi", "4"),
        ("requests.cpu", "1m", "500"),
    ],
)
def test_downward_api_returns_resource_values_scaled_by_divisor(pod_factory, resource, divisor, wanted):
    resources = {"limits": {"cpu": "500m"}, "requests": {"memory": "64Mi"}}
    pod = pod_factory({"containers": [{"name": "main", "resources": resources}]})
    selector = core_v1.ResourceFieldSelector(resource=resource, divisor=divisor)
    assert resource_value(pod, selector, PLACEMENT, container="main") == wanted


def service(name, namespace, **spec):
    tree = {"metadata": {"name": name, "namespace": namespace}, "spec": {"clusterIP": "10.96.0.1", **spec}}
    return msgspec.convert(tree, core_v1.Service)


def test_service_environment_variables_respect_enable_service_links():
    services = [
        service("kubernetes", "default", ports=[{"port": 443, "name": "https"}]),
        service("my-db", "shop", clusterIP="10.96.0.7", ports=[{"port": 53, "protocol": "UDP"}]),
        service("none", "shop", clusterIP="None", ports=[{"port": 1}]),
        service("other", "else", ports=[{"port": 1}]),
    ]
    without = service_environment(services, "shop", links=False)
    assert without["KUBERNETES_SERVICE_HOST"] == "10.96.0.1"
    assert without["KUBERNETES_SERVICE_PORT_HTTPS"] == "443"
    assert without["KUBERNETES_PORT_443_TCP"] == "tcp://10.96.0.1:443"
    with_links = service_environment(services, "shop", links=True)
    assert {k: v for k, v in with_links.items() if k not in without} == {
        "MY_DB_SERVICE_HOST": "10.96.0.7",
        "MY_DB_SERVICE_PORT": "53",
        "MY_DB_PORT": "udp://10.96.0.7:53",
        "MY_DB_PORT_53_UDP": "udp://10.96.0.7:53",
        "MY_DB_PORT_53_UDP_PROTO": "udp",
        "MY_DB_PORT_53_UDP_PORT": "53",
        "MY_DB_PORT_53_UDP_ADDR": "10.96.0.7",
    }


@pytest.mark.attack("pod", "blocks the agent with input that is slow to process")
def test_env_variable_expansion_stays_fast_with_many_unclosed_references():
    """Rescanning a megabyte of text from each reference would block the agent for minutes."""
    text = "$(" * 1_000_000
    assert expand(text, {}) == text
    assert not missing(text, {})
    assert expand("$(A)$($$$($$", {"A": "1"}) == "1$($$($"
