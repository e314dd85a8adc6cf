"""Tests of the PodSecurity admission plugin.

Tables cover the individual checks. The namespace labels are tested through the API.
"""

import pytest

from edgekube.api.podsecurity.policy import Standard, policy_of, violations

RESTRICTED_CONTEXT = {
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "runAsNonRoot": True,
    "seccompProfile": {"type": "RuntimeDefault"},
}
DEFAULT_POD_VIOLATIONS = (
    'allowPrivilegeEscalation != false (container "c" must set '
    "securityContext.allowPrivilegeEscalation=false), "
    'unrestricted capabilities (container "c" must set securityContext.capabilities.drop=["ALL"]), '
    'runAsNonRoot != true (pod or container "c" must set securityContext.runAsNonRoot=true), '
    'seccompProfile (pod or container "c" must set securityContext.seccompProfile.type to '
    '"RuntimeDefault" or "Localhost")'
)


def spec(security=None, *, pod=None, container=None, **more):
    one = {"name": "c", "image": "localhost/x:1", **(container or {})}
    if security is not None:
        one["securityContext"] = security
    return {"containers": [one], "securityContext": pod or {}, **more}


def violation_text(level, tree, version="latest", **metadata):
    return ", ".join(map(str, violations(Standard(level, version), metadata, tree)))


BASELINE = [
    (spec({"privileged": True}), 'privileged (container "c" must not set securityContext.privileged=true)'),
    (spec(hostNetwork=True, hostPID=True), "host namespaces (hostNetwork=true, hostPID=true)"),
    (spec(volumes=[{"name": "v", "hostPath": {"path": "/"}}]), 'hostPath volumes (volume "v")'),
    (spec(container={"ports": [{"hostPort": 80}]}), 'hostPort (container "c" uses hostPort 80)'),
    (
        spec({"capabilities": {"add": ["NET_ADMIN", "CHOWN"]}}),
        (
            'non-default capabilities (container "c" must not include "NET_ADMIN" in '
            "securityContext.capabilities.add)"
        ),
    ),
    (
        spec({"procMount": "Unmasked"}),
        'procMount (container "c" must not set securityContext.procMount to "Unmasked")',
    ),
    (
        spec({"seLinuxOptions": {"type": "x", "user": "u"}}),
        (
            'seLinuxOptions (container "c" set forbidden securityContext.seLinuxOptions: '
            'type "x"; user may not be set)'
        ),
    ),
    (
        spec(pod={"seccompProfile": {"type": "Unconfined"}}),
        'seccompProfile (pod must not set securityContext.seccompProfile.type to "Unconfined")',
    ),
    (spec(pod={"sysctls": [{"name": "kernel.msgmax", "value": "1"}]}), "forbidden sysctls (kernel.msgmax)"),
    (
        spec({"appArmorProfile": {"type": "Unconfined"}}),
        'forbidden AppArmor profile (container "c" must not set AppArmor profile type to "Unconfined")',
    ),
    (
        spec({"windowsOptions": {"hostProcess": True}}),
        'hostProcess (container "c" must not set securityContext.windowsOptions.hostProcess=true)',
    ),
    (
        spec(container={"livenessProbe": {"httpGet": {"host": "192.0.2.1"}}}),
        'probe or lifecycle host (container "c" uses probe or lifecycle host "192.0.2.1")',
    ),
]


@pytest.mark.parametrize(("tree", "message"), BASELINE, ids=lambda value: str(value)[:24])
def test_baseline_pod_security_level_reports_each_violation(tree, message):
    assert violation_text("baseline", tree) == message
    assert violation_text("privileged", tree) == ""


RESTRICTED = [
    (spec(), DEFAULT_POD_VIOLATIONS),
    (spec(RESTRICTED_CONTEXT), ""),
    (spec({**RESTRICTED_CONTEXT, "runAsUser": 0}), 'runAsUser=0 (container "c" must not set runAsUser=0)'),
    (
        spec({**RESTRICTED_CONTEXT, "runAsNonRoot": False}),
        'runAsNonRoot != true (container "c" must not set securityContext.runAsNonRoot=false)',
    ),
    (
        spec(
            {**RESTRICTED_CONTEXT, "capabilities": {"drop": ["ALL"], "add": ["SYS_TIME", "NET_BIND_SERVICE"]}}
        ),
        (
            'unrestricted capabilities (container "c" must not include "SYS_TIME" in '
            "securityContext.capabilities.add)"
        ),
    ),
    (
        spec(
            RESTRICTED_CONTEXT, volumes=[{"name": "v", "hostPath": {"path": "/"}}, {"name": "n", "nfs": {}}]
        ),
        'restricted volume types (volumes "v", "n" use restricted volume types "hostPath", "nfs")',
    ),
    (spec(RESTRICTED_CONTEXT, volumes=[{"name": "v", "emptyDir": {}}]), ""),
]


@pytest.mark.parametrize(("tree", "message"), RESTRICTED, ids=lambda value: str(value)[:24])
def test_restricted_pod_security_level_reports_each_violation(tree, message):
    assert violation_text("restricted", tree) == message


def test_pod_security_checks_depend_on_the_policy_version():
    assert "capabilities" not in violation_text("restricted", spec(), "v1.21")
    reserved = spec(pod={"sysctls": [{"name": "net.ipv4.ip_local_reserved_ports", "value": "1"}]})
    assert (
        violation_text("baseline", reserved, "v1.26")
        == "forbidden sysctls (net.ipv4.ip_local_reserved_ports)"
    )
    assert violation_text("baseline", reserved) == ""


def test_invalid_pod_security_enforce_label_falls_back_to_restricted():
    policy = policy_of({"pod-security.kubernetes.io/enforce": "wat"})
    assert str(policy.enforce) == "restricted:latest"
    assert policy.audit.level == "privileged"


# ---- tests through the API ----


async def create_namespace(api, name="safe", **labels):
    """Create a namespace with the given PodSecurity labels, and return its API path."""
    labels = {f"pod-security.kubernetes.io/{k.replace('_', '-')}": v for k, v in labels.items()}
    await api.post("/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
    await api.post(f"/api/v1/namespaces/{name}/serviceaccounts", {"metadata": {"name": "default"}})
    return f"/api/v1/namespaces/{name}"


def warnings(response):
    return [value for name, value in response.headers if name.lower() == "warning"]


async def test_pod_that_violates_the_enforced_pod_security_level_is_rejected(api, pod):
    path = await create_namespace(api, enforce="restricted")
    status = await api.post(f"{path}/pods", pod("p"), code=403)
    assert (
        status["message"]
        == f'pods "p" is forbidden: violates PodSecurity "restricted:latest": {DEFAULT_POD_VIOLATIONS}'
    )
    await api.post(f"{path}/pods", pod("p", **spec(RESTRICTED_CONTEXT)))
    assert (await api.get(f"{path}/pods"))["items"]


async def test_deployment_that_violates_pod_security_gets_only_a_warning(api, deployment):
    path = (await create_namespace(api, enforce="restricted", warn="restricted")).replace(
        "/api/v1", "/apis/apps/v1"
    )
    response = await api.send("POST", f"{path}/deployments", deployment("d"))
    assert response.code == 201
    (warning,) = warnings(response)
    assert 'would violate PodSecurity \\"restricted:latest\\": allowPrivilegeEscalation != false' in warning


async def test_stricter_pod_security_label_warns_about_existing_pods(api, pod):
    path = await create_namespace(api)
    for name in ("a", "b"):
        await api.post(f"{path}/pods", pod(name))
    labels = {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}}
    response = await api.send("PATCH", path, labels, content_type="application/merge-patch+json")
    assert response.code == 200
    first, second = warnings(response)
    assert (
        'existing pods in namespace \\"safe\\" violate the new PodSecurity enforce level '
        '\\"restricted:latest\\"' in first
    )
    assert "a (and 1 other pod): allowPrivilegeEscalation != false, unrestricted capabilities" in second


async def test_namespace_with_invalid_pod_security_label_is_rejected(api):
    labels = {"pod-security.kubernetes.io/enforce": "wat"}
    body = {"metadata": {"name": "x", "labels": labels}}
    status = await api.post("/api/v1/namespaces", body, code=422)
    assert status["message"] == (
        'Namespace "x" is invalid: metadata.labels[pod-security.kubernetes.io/enforce]: '
        'Invalid value: "wat": '
        "must be one of privileged, baseline, restricted"
    )


INLINE_VOLUMES = {
    "media": {"nfs": {"server": "nas.lan", "path": "/media/films"}},
    "backup": {"nfs": {"server": "nas.lan", "path": "/backup"}},
    "around": {"nfs": {"server": "nas.lan", "path": "/media/../backup"}},
    "own": {"nfs": {"server": "own.example", "path": "/x.lan/media/y"}},
    "disk": {"iscsi": {"targetPortal": "nas.lan", "iqn": "iqn.2020-01.lan.nas:a", "lun": 0}},
}


@pytest.mark.attack("pod", "mounts network storage that its namespace may not use")
@pytest.mark.parametrize(
    ("level", "patterns", "allowed"),
    [
        ("privileged", None, INLINE_VOLUMES),
        ("privileged", "", ()),
        ("baseline", None, ("media", "backup", "own")),
        ("baseline", "nfs://*.lan/media/*, iscsi://nas.lan", ("media", "disk")),
    ],
)
async def test_namespace_annotation_limits_inline_nfs_and_iscsi_volumes(api, pod, level, patterns, allowed):
    path = await create_namespace(api, enforce=level)
    patch = {"metadata": {"annotations": {"edgekube.io/inline-volumes": patterns}}}
    await api.send("PATCH", path, patch, content_type="application/merge-patch+json")
    for name, source in INLINE_VOLUMES.items():
        manifest = pod(name, volumes=[{"name": "v", **source}])
        await api.post(f"{path}/pods", manifest, code=201 if name in allowed else 403)
