"""Test resource limits, security contexts, registry credentials and allocatable resources."""

import base64
import json
from pathlib import Path

import msgspec
import pytest

from edgekube.agent.kubelet.common.pod_spec import qos_class
from edgekube.agent.kubelet.env.environment import ConfigError
from edgekube.agent.kubelet.images.manager import logins_for, pull_policy
from edgekube.agent.kubelet.pod.container_spec import image_identity
from edgekube.agent.kubelet.pod.runtime_settings import limits_of, security_of
from edgekube.agent.kubelet.status.allocatable import allocatable_resources
from edgekube.api.types import core_v1, meta_v1
from edgekube.host.runtime.base import ImageInfo

GIB = 1 << 30
PROFILES = Path("/profiles")


@pytest.mark.parametrize(
    ("resources", "expected"),
    [
        ({}, (None, 2, None, 1000)),
        ({"limits": {"cpu": "500m", "memory": "1Gi"}}, (GIB, 512, 50_000, -997)),
        ({"requests": {"cpu": "250m", "memory": "2Gi"}}, (None, 256, None, 500)),
        ({"limits": {"cpu": "5m"}, "requests": {"cpu": "1m"}}, (None, 2, 1000, 999)),
    ],
)
def test_container_resources_are_converted_to_runtime_limits(pod_factory, resources, expected):
    pod = pod_factory({"containers": [{"name": "main", "resources": resources}]})
    found = limits_of(pod, pod.spec.containers[0], node_memory=4 * GIB)
    assert (found.memory, found.cpu_shares, found.cpu_quota, found.oom_score_adj) == expected


def security(pod_factory, container_context=None, pod_context=None, image_user="", **options):
    pod = pod_factory(
        {
            "securityContext": pod_context or {},
            "containers": [{"name": "main", "securityContext": container_context or {}}],
        }
    )
    return security_of(
        pod,
        pod.spec.containers[0],
        ImageInfo(id="i", names=(), user=image_user),
        profiles=PROFILES,
        **options,
    )


@pytest.mark.parametrize(
    ("container_context", "pod_context", "image_user", "user"),
    [
        ({}, {}, "", ""),
        ({"runAsUser": 5}, {"runAsUser": 6, "runAsGroup": 7}, "", "5:7"),
        ({}, {"runAsGroup": 7}, "", "0:7"),
        ({}, {"runAsGroup": 7}, "9:1", "9:7"),
        ({"runAsNonRoot": True}, {}, "1000", ""),
        ({"runAsNonRoot": True, "runAsUser": 5}, {}, "root", "5"),
    ],
)
def test_container_user_is_resolved_from_security_contexts_and_image(
    pod_factory, container_context, pod_context, image_user, user
):
    assert security(pod_factory, container_context, pod_context, image_user).user == user


@pytest.mark.parametrize(
    ("container_context", "image_user", "message"),
    [
        ({"runAsNonRoot": True}, "", "container has runAsNonRoot and image will run as root"),
        ({"runAsNonRoot": True}, "00", "image will run as root"),
        ({"runAsNonRoot": True}, "4294967296", "cannot verify user is non-root"),
        ({"runAsNonRoot": True}, "\N{ARABIC-INDIC DIGIT ONE}", "cannot verify user is non-root"),
        ({"runAsNonRoot": True}, "nobody", "non-numeric user (nobody)"),
        ({"runAsNonRoot": True, "runAsUser": 0}, "5", "runAsUser breaks non-root policy"),
    ],
)
def test_run_as_non_root_rejects_root_and_unverifiable_users(
    pod_factory, container_context, image_user, message
):
    with pytest.raises(ConfigError) as caught:
        security(pod_factory, container_context, image_user=image_user)
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("container_context", "pod_context", "image_user"),
    [
        ({"runAsUser": 65520}, {}, ""),
        ({}, {"runAsUser": 65526}, "1000"),
        ({"runAsNonRoot": True}, {}, "065522:1"),
        ({}, {}, "+65522"),
        ({}, {}, "0" * 30 + "65522"),
        ({}, {}, str(65522 + 2**32)),
        ({}, {}, str(65522 - 2**32)),
    ],
)
def test_container_cannot_run_as_the_user_of_a_helper_program(
    pod_factory, container_context, pod_context, image_user
):
    with pytest.raises(ConfigError, match="is reserved"):
        security(pod_factory, container_context, pod_context, image_user)
    for allowed in (65519, 65531, 65532):
        context = container_context | {"runAsUser": allowed}
        assert security(pod_factory, context, pod_context, image_user).user == str(allowed)


@pytest.mark.parametrize(
    ("name", "annotation", "expected"),
    [
        ("main", "localhost/strict", "strict"),
        ("main", "unconfined", "unconfined"),
        ("main", "runtime/default", ""),
        ("other", "unconfined", "of-pod"),
    ],
)
def test_apparmor_annotation_overrides_the_profile_of_the_pod(pod_factory, name, annotation, expected):
    context = {"appArmorProfile": {"type": "Localhost", "localhostProfile": "of-pod"}}
    pod = pod_factory({"securityContext": context, "containers": [{"name": "main"}]})
    annotations = {f"container.apparmor.security.beta.kubernetes.io/{name}": annotation}
    pod = msgspec.structs.replace(pod, metadata=meta_v1.ObjectMeta(annotations=annotations))
    image = ImageInfo(id="i", names=())
    assert security_of(pod, pod.spec.containers[0], image, profiles=PROFILES).apparmor == expected


def test_localhost_apparmor_profile_named_unconfined_is_rejected(pod_factory):
    with pytest.raises(ConfigError):
        security(pod_factory, {"appArmorProfile": {"type": "Localhost", "localhostProfile": "unconfined"}})


def test_security_context_sets_groups_capabilities_and_privileges(pod_factory):
    container_context = {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "seccompProfile": {"type": "RuntimeDefault"},
        "capabilities": {"add": ["NET_ADMIN"], "drop": ["ALL"]},
    }
    found = security(pod_factory, container_context, {"fsGroup": 20, "supplementalGroups": [30]})
    assert found.groups == (30, 20)
    assert (found.no_new_privileges, found.read_only_root, found.seccomp) == (True, True, "")
    assert (found.cap_add, found.cap_drop) == (("NET_ADMIN",), ("ALL",))
    assert security(pod_factory, {"privileged": True}).privileged
    assert security(pod_factory).seccomp == "unconfined"


@pytest.mark.parametrize(
    ("image", "policy", "expected"),
    [
        ("x", "", "Always"),
        ("x:latest", "", "Always"),
        ("x:1", "", "IfNotPresent"),
        ("x@sha256:0", "", "IfNotPresent"),
        ("host:5000/x", "", "Always"),
        ("x", "Never", "Never"),
    ],
)
def test_image_pull_policy_defaults_according_to_tag(image, policy, expected):
    assert pull_policy(core_v1.Container(name="c", image=image, image_pull_policy=policy)) == expected


@pytest.mark.parametrize(
    ("image", "digests", "expected_id"),
    [
        (
            "redis:7",
            ("quay.io/x/redis@sha256:1", "docker.io/library/redis@sha256:2"),
            "docker.io/library/redis@sha256:2",
        ),
        ("redis:7", ("localhost/redis@sha256:1",), "localhost/redis@sha256:1"),
        ("redis:7", (), "sha256:abc"),
    ],
)
def test_image_id_prefers_digest_of_matching_repository(image, digests, expected_id):
    assert image_identity(image, ImageInfo(id="abc", names=(), digests=digests)) == expected_id


@pytest.mark.parametrize(
    ("image", "users"),
    [
        ("registry.lan/team/app:1", ["team", "all"]),
        ("registry.lan/other", ["all"]),
        ("busybox", ["hub"]),
        ("docker.io/me/app", ["hub"]),
        ("elsewhere.lan/x", []),
        ("registry.lan.evil/x", []),
    ],
)
def test_image_pull_credentials_for_a_registry_are_ordered_by_longest_matching_path(image, users):
    auths = {
        "https://registry.lan": {"username": "all", "password": "1"},
        "registry.lan/team": {"auth": base64.b64encode(b"team:2").decode()},
        "https://index.docker.io/v1/": {"username": "hub", "password": "3"},
        "broken.lan": {"auth": "%%%"},
    }
    data = {".dockerconfigjson": base64.b64encode(json.dumps({"auths": auths}).encode()).decode()}
    secret = msgspec.convert({"data": data}, core_v1.Secret)
    assert [login.credentials.username for login in logins_for(image, [secret])] == users


def test_allocatable_is_capacity_minus_reserved_resources():
    capacity = {"cpu": "4", "memory": "1048576Ki", "pods": "110"}
    found = allocatable_resources(capacity, [{"cpu": "250m", "memory": "24Mi", "other": "1"}])
    assert found == {"cpu": "3750m", "memory": "1000Mi", "pods": "110"}


@pytest.mark.parametrize(("cpu_request", "expected"), [("1", "Guaranteed"), ("0", "Burstable")])
def test_qos_class_calculation_does_not_replace_a_cpu_request_of_zero_with_the_limit(cpu_request, expected):
    resources = core_v1.ResourceRequirements(
        requests={"cpu": cpu_request, "memory": "1Gi"}, limits={"cpu": "1", "memory": "1Gi"}
    )
    spec = core_v1.PodSpec(containers=(core_v1.Container(name="app", resources=resources),))
    assert qos_class(core_v1.Pod(metadata=meta_v1.ObjectMeta(name="web"), spec=spec)) == expected


def test_capability_that_is_both_added_and_dropped_is_dropped(pod_factory):
    capabilities = {"add": ["ALL", "net_raw", "NET_ADMIN"], "drop": ["NET_RAW", "ALL"]}
    found = security(pod_factory, {"capabilities": capabilities})
    assert (found.cap_add, found.cap_drop) == (("NET_ADMIN",), ("NET_RAW", "ALL"))


@pytest.mark.parametrize(
    ("context", "expected"),
    [
        ({}, ""),
        ({"seccompProfile": {"type": "Unconfined"}}, "unconfined"),
        ({"seccompProfile": {"type": "Localhost", "localhostProfile": "strict"}}, f"{PROFILES}/strict"),
        ({"privileged": True}, "unconfined"),
    ],
)
def test_seccomp_default_applies_only_to_containers_without_a_profile(pod_factory, context, expected):
    assert security(pod_factory, context, seccomp_default=True).seccomp == expected


@pytest.mark.parametrize(("privileged", "expected"), [(True, "unconfined"), (False, f"{PROFILES}/strict")])
def test_privileged_container_ignores_its_seccomp_profile(pod_factory, privileged, expected):
    profile = {"seccompProfile": {"type": "Localhost", "localhostProfile": "strict"}}
    assert security(pod_factory, {"privileged": privileged}, profile).seccomp == expected


@pytest.mark.parametrize(("policy", "expected"), [("Merge", True), ("Strict", False)])
def test_only_the_merge_policy_adds_the_groups_of_the_image(pod_factory, policy, expected):
    assert security(pod_factory, {}, {"supplementalGroupsPolicy": policy}).has_image_groups is expected
