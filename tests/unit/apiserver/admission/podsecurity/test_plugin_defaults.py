"""Tests the cluster-wide default of Pod Security, and how a Namespace's labels override it.

The expected policies follow PolicyToEvaluate in k8s.io/pod-security-admission.
"""

import pytest

from edgekube.api.podsecurity.policy import Policy, Standard, policy_of
from edgekube.apiserver.audit import policy as audit_policy
from edgekube.apiserver.audit.auditor import Auditor
from edgekube.apiserver.audit.log_backend import LogBackend, LogFile
from tests.support.waiting import until

PREFIX = "pod-security.kubernetes.io/"
BASELINE = Standard("baseline", "v1.30")


@pytest.mark.parametrize(
    ("labels", "expected"),
    [
        ({}, "baseline:v1.30 baseline:v1.30 baseline:v1.30"),
        ({"audit": "wat", "warn": "wat"}, "baseline:v1.30 privileged:v1.30 privileged:v1.30"),
        ({"enforce": "wat"}, "restricted:v1.30 baseline:v1.30 baseline:v1.30"),
        ({"enforce-version": "wat"}, "baseline:latest baseline:v1.30 baseline:v1.30"),
        ({"enforce": "privileged"}, "privileged:v1.30 baseline:v1.30 baseline:v1.30"),
        (
            {"enforce": "restricted", "enforce-version": "v1.25"},
            "restricted:v1.25 baseline:v1.30 restricted:v1.25",
        ),
        (
            {"enforce": "restricted", "warn-version": "v1.25"},
            "restricted:v1.30 baseline:v1.30 restricted:v1.25",
        ),
        ({"enforce": "restricted", "warn": "baseline"}, "restricted:v1.30 baseline:v1.30 baseline:v1.30"),
    ],
)
def test_labels_override_the_default_as_in_kubernetes(labels, expected):
    labels = {PREFIX + name: value for name, value in labels.items()}
    policy = policy_of(labels, Policy(BASELINE, BASELINE, BASELINE))
    assert f"{policy.enforce} {policy.audit} {policy.warn}" == expected


async def create_namespace(api, name, **metadata):
    await api.post("/api/v1/namespaces", {"metadata": {"name": name, **metadata}})
    await api.post(f"/api/v1/namespaces/{name}/serviceaccounts", {"metadata": {"name": "default"}})
    return f"/api/v1/namespaces/{name}/pods"


async def test_violation_of_the_audit_level_is_recorded_in_the_audit_log(make_server, start, pod, tmp_path):
    rules = {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [{"level": "Metadata"}]}
    log = tmp_path / "log"
    auditor = Auditor(audit_policy.policy_of(rules), LogBackend(LogFile(path=log)))
    async with start(make_server(auditor=auditor)) as api:
        path = await create_namespace(api, "watched", labels={f"{PREFIX}audit": "baseline"})
        await api.post(path, pod("harmless"))
        await api.post(path, pod("host", hostPID=True))
        await until(lambda: log.exists() and "host namespaces" in log.read_text())
    assert log.read_text().count(f'"{PREFIX}audit-violations":"would violate PodSecurity') == 1


class TestDefaultLevel:
    @pytest.fixture
    def server_config(self):
        return {"pod_security_default": "baseline", "pod_security_exempt": frozenset({"system"})}

    @pytest.mark.attack("user", "starts a privileged pod in a namespace without a Pod Security label")
    async def test_default_applies_unless_the_namespace_is_labeled_or_exempt(self, api, pod):
        plain = await create_namespace(api, "plain")
        status = await api.post(plain, pod("p", hostPID=True), code=403)
        assert 'violates PodSecurity "baseline:latest": host namespaces' in status["message"]
        await api.post(plain, pod("p"))
        labeled = await create_namespace(api, "labeled", labels={f"{PREFIX}enforce": "privileged"})
        await api.post(labeled, pod("p", hostPID=True))
        await api.post(await create_namespace(api, "system"), pod("p", hostPID=True))

    async def test_exempt_namespace_keeps_its_list_of_allowed_inline_volumes(self, api, pod):
        path = await create_namespace(api, "system", annotations={"edgekube.io/inline-volumes": "nfs://nas"})

        def using(server):
            return pod("p", volumes=[{"name": "v", "nfs": {"server": server, "path": "/x"}}])

        assert "is not allowed" in (await api.post(path, using("other"), code=403))["message"]
        await api.post(path, using("nas"))
