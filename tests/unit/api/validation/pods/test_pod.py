"""Tests the less common pod validation rules, and which pod fields may be updated."""

import copy

import pytest

from edgekube.api import defaults, validation
from edgekube.api.kinds.core_v1 import PODS
from tests.support.pods import pod_manifest

C = "spec.containers[0]"
SPREAD = {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway"}
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


def pod(container=(), **spec):
    one = {"name": "c", "image": "x:1", **dict(container)}
    tree = pod_manifest("p", spec, container=one, with_kind=False, namespace="default")
    defaults.apply(PODS, tree)
    return tree


def terms(*expressions):
    return {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": list(expressions)}]}}}


def exists(key):
    return {"key": key, "operator": "Exists"}


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        (
            {"securityContext": {"sysctls": [{"name": "foo-", "value": "1"}]}},
            "spec.securityContext.sysctls[0].name",
        ),
        (
            {"securityContext": {"sysctls": [{"name": "bar..", "value": "1"}]}},
            "spec.securityContext.sysctls[0].name",
        ),
        (
            {"securityContext": {"appArmorProfile": {"type": "Localhost"}}},
            "spec.securityContext.appArmorProfile.localhostProfile",
        ),
        (
            {"securityContext": {"supplementalGroupsPolicy": "Some"}},
            "spec.securityContext.supplementalGroupsPolicy",
        ),
        ({"schedulingGates": [{"name": "a b"}]}, "spec.schedulingGates[0]"),
        ({"hostUsers": False, "hostIPC": True}, "spec.hostIPC"),
        ({"schedulingGates": [{"name": "a"}], "nodeName": "n"}, "spec.nodeName"),
        ({"readinessGates": [{"conditionType": "a b"}]}, "spec.readinessGates[0].conditionType"),
        ({"hostAliases": [{"ip": "1.2.3.4", "hostnames": ["A"]}]}, "spec.hostAliases[0].hostnames[0]"),
        ({"dnsConfig": {"nameservers": ["1.1.1.1"] * 4}}, "spec.dnsConfig.nameservers"),
        ({"dnsConfig": {"searches": ["a_b.c."] * 33}}, "spec.dnsConfig.searches"),
        ({"dnsConfig": {"searches": ["-a"]}}, "spec.dnsConfig.searches[0]"),
        ({"dnsConfig": {"options": [{"value": "1"}]}}, "spec.dnsConfig.options[0]"),
        ({"os": {"name": "plan9"}}, "spec.os.name"),
        ({"preemptionPolicy": "Always"}, "spec.preemptionPolicy"),
        (
            {"topologySpreadConstraints": [{**SPREAD, "minDomains": 2}]},
            "spec.topologySpreadConstraints[0].minDomains",
        ),
        (
            {"topologySpreadConstraints": [{**SPREAD, "nodeTaintsPolicy": "Maybe"}]},
            "spec.topologySpreadConstraints[0].nodeTaintsPolicy",
        ),
        (
            {"topologySpreadConstraints": [{**SPREAD, "matchLabelKeys": ["a"]}]},
            "spec.topologySpreadConstraints[0].matchLabelKeys",
        ),
        (
            {
                "affinity": {
                    "nodeAffinity": {
                        REQUIRED: {
                            "nodeSelectorTerms": [
                                {"matchFields": [{"key": "spec.x", "operator": "In", "values": ["a"]}]}
                            ]
                        }
                    }
                }
            },
            f"spec.affinity.nodeAffinity.{REQUIRED}.nodeSelectorTerms[0].matchFields[0].key",
        ),
        (
            {"ephemeralContainers": [{"name": "e", "image": "x:1", "targetContainerName": "z"}]},
            "spec.ephemeralContainers[0].targetContainerName",
        ),
    ],
)
def test_invalid_pod_spec_is_rejected_at_the_offending_field(spec, field):
    assert field in [cause.field for cause in validation.create(PODS, pod(**spec))]


@pytest.mark.parametrize(
    ("container", "field"),
    [
        (
            {"resizePolicy": [{"resourceName": "disk", "restartPolicy": "NotRequired"}]},
            f"{C}.resizePolicy[0].resourceName",
        ),
        ({"volumeDevices": [{"name": "none", "devicePath": "/dev/x"}]}, f"{C}.volumeDevices[0].name"),
        ({"resources": {"limits": {"hugepages-2Mi": "2Mi"}}}, f"{C}.resources"),
        ({"envFrom": [{"prefix": "=", "configMapRef": {"name": "a"}}]}, f"{C}.envFrom[0].prefix"),
        ({"securityContext": {"procMount": "All"}}, f"{C}.securityContext.procMount"),
        (
            {
                "securityContext": {
                    "allowPrivilegeEscalation": False,
                    "capabilities": {"add": ["CAP_SYS_ADMIN"]},
                }
            },
            f"{C}.securityContext",
        ),
        (
            {"volumeMounts": [{"name": "v", "mountPath": "/v", "recursiveReadOnly": "Enabled"}]},
            f"{C}.volumeMounts[0].recursiveReadOnly",
        ),
    ],
)
def test_invalid_container_is_rejected_at_the_offending_field(container, field):
    tree = pod(container, volumes=[{"name": "v"}])
    assert field in [cause.field for cause in validation.create(PODS, tree)]


def test_pod_with_valid_sysctls_dns_config_and_spread_constraints_is_accepted():
    tree = pod(
        {"resizePolicy": [{"resourceName": "cpu", "restartPolicy": "NotRequired"}]},
        securityContext={
            "sysctls": [
                {"name": "kernel.shm_rmid_forced", "value": "1"},
                {"name": "net/ipv4/x", "value": "1"},
            ]
        },
        dnsConfig={"searches": [".", "_sip._tcp.a.", "b.c"], "options": [{"name": "ndots"}]},
        topologySpreadConstraints=[{**SPREAD, "whenUnsatisfiable": "DoNotSchedule", "minDomains": 2}],
        os={"name": "linux"},
        preemptionPolicy="Never",
    )
    assert validation.create(PODS, tree) == []


@pytest.mark.parametrize(
    ("change", "allowed"),
    [
        ({"nodeSelector": {"a": "1", "b": "2"}}, True),
        ({"nodeSelector": {"a": "2"}}, False),
        ({"nodeSelector": {}}, False),
        ({"affinity": terms(exists("a"), exists("b"))}, True),
        ({"affinity": terms(exists("b"))}, False),
        ({"affinity": {}}, False),
        ({"schedulingGates": []}, True),
        ({"schedulingGates": [{"name": "g"}, {"name": "h"}]}, False),
        ({"hostname": "other"}, False),
    ],
)
def test_pod_with_scheduling_gates_may_only_narrow_node_selection_or_remove_gates(change, allowed):
    old = pod(schedulingGates=[{"name": "g"}], nodeSelector={"a": "1"}, affinity=terms(exists("a")))
    new = copy.deepcopy(old)
    new["spec"].update(change)
    assert (validation.update(PODS, new, old) == []) is allowed


def test_node_selector_of_a_pod_without_scheduling_gates_is_immutable():
    old = pod(nodeSelector={"a": "1"})
    new = copy.deepcopy(old)
    new["spec"]["nodeSelector"]["b"] = "2"
    (cause,) = validation.update(PODS, new, old)
    assert "may not change fields" in cause.message


def test_http_probe_with_an_invalid_header_name_is_rejected():
    get = {"port": 80, "httpHeaders": [{"name": "X-Fine", "value": ""}, {"name": "a b", "value": "c"}]}
    (cause,) = validation.create(PODS, pod(container={"livenessProbe": {"httpGet": get}}))
    assert cause.field == f"{C}.livenessProbe.httpGet.httpHeaders"
    assert "a valid HTTP header must consist of" in cause.message


def test_mirror_pod_must_set_a_node_name():
    one = pod()
    one["metadata"]["annotations"] = {"kubernetes.io/config.mirror": "x"}
    (cause,) = validation.create(PODS, one)
    assert "must set spec.nodeName" in cause.message
    one["spec"]["nodeName"] = "n"
    assert validation.create(PODS, one) == []


@pytest.mark.parametrize(
    ("key", "profile", "message"),
    [
        ("c", "runtime/default", ""),
        ("c", "localhost/mine", ""),
        ("i", "unconfined", ""),
        ("c", "", ""),
        ("other", "unconfined", 'Invalid value: "other": container not found'),
        ("c", "mine", 'Invalid value: "mine": invalid AppArmor profile name: "mine"'),
    ],
)
def test_apparmor_annotation_must_name_an_existing_container_and_a_valid_profile(key, profile, message):
    annotation = f"container.apparmor.security.beta.kubernetes.io/{key}"
    tree = pod(initContainers=[{"name": "i", "image": "x:1"}])
    tree["metadata"]["annotations"] = {annotation: profile}
    found = [(cause.field, cause.message) for cause in validation.create(PODS, tree)]
    assert found == ([(f"metadata.annotations[{annotation}]", message)] if message else [])
