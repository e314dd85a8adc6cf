"""Tests of the ServiceAccount admission plugin: mirror pods, mountable Secrets and image pull Secrets."""

import pytest

NS = "/api/v1/namespaces/default"
MIRROR = {"kubernetes.io/config.mirror": "x"}


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"serviceAccountName": "default"}, "a mirror pod may not reference service accounts"),
        (
            {"volumes": [{"name": "v", "secret": {"secretName": "s"}}]},
            "a mirror pod may not reference secrets",
        ),
    ],
)
async def test_mirror_pod_may_not_reference_service_accounts_or_secrets(api, account, pod, spec, message):
    body = pod("p", **spec)
    body["metadata"]["annotations"] = MIRROR
    assert message in (await api.post(f"{NS}/pods", body, code=403))["message"]


async def test_mirror_pod_gets_no_service_account_token(api, account, pod):
    body = pod("p", nodeName="n")
    body["metadata"]["annotations"] = MIRROR
    created = await api.post(f"{NS}/pods", body)
    assert "volumes" not in created["spec"]


async def test_enforce_mountable_secrets_annotation_limits_pod_to_secrets_of_its_service_account(api, pod):
    annotations = {"kubernetes.io/enforce-mountable-secrets": "true"}
    body = {"metadata": {"name": "tight", "annotations": annotations}, "secrets": [{"name": "mine"}]}
    await api.post(f"{NS}/serviceaccounts", body)

    def using(name, secret):
        variable = {"name": "E", "valueFrom": {"secretKeyRef": {"name": secret, "key": "k"}}}
        container = {"name": "c", "image": "localhost/x:1", "env": [variable]}
        return pod(name, serviceAccountName="tight", containers=[container])

    await api.post(f"{NS}/pods", using("a", "mine"))
    status = await api.post(f"{NS}/pods", using("b", "other"), code=403)
    assert status["message"] == (
        'pods "b" is forbidden: container c with envVar E referencing secret.secretName="other" '
        "is not allowed "
        "because service account tight does not reference that secret"
    )


async def test_pod_without_image_pull_secrets_inherits_them_from_its_service_account(api, pod):
    body = {"metadata": {"name": "puller"}, "imagePullSecrets": [{"name": "registry"}]}
    await api.post(f"{NS}/serviceaccounts", body)
    created = await api.post(f"{NS}/pods", pod("a", serviceAccountName="puller"))
    assert created["spec"]["imagePullSecrets"] == [{"name": "registry"}]
    own = pod("b", serviceAccountName="puller", imagePullSecrets=[{"name": "own"}])
    assert (await api.post(f"{NS}/pods", own))["spec"]["imagePullSecrets"] == [{"name": "own"}]


@pytest.mark.attack("user", "bypasses an admission check through a second path")
@pytest.mark.parametrize("value", ["true", "True"])
async def test_mountable_secrets_also_limit_ephemeral_containers_and_volume_credentials(api, pod, value):
    metadata = {"name": "tight", "annotations": {"kubernetes.io/enforce-mountable-secrets": value}}
    await api.post(f"{NS}/serviceaccounts", {"metadata": metadata, "secrets": [{"name": "mine"}]})
    await api.post(f"{NS}/pods", pod("a", serviceAccountName="tight"))
    for secret, is_allowed in (("other", False), ("mine", True)):
        debugger = {"name": "debug", "image": "x", "envFrom": [{"secretRef": {"name": secret}}]}
        patch = {"spec": {"ephemeralContainers": [debugger]}}
        volume = {"name": "v", "csi": {"driver": "d", "nodePublishSecretRef": {"name": secret}}}
        manifest = pod("b", serviceAccountName="tight", volumes=[volume])
        for response in (
            await api.patch(f"{NS}/pods/a/ephemeralcontainers", patch, code=200 if is_allowed else 403),
            await api.post(f"{NS}/pods", manifest, code=201 if is_allowed else 403),
        ):
            assert is_allowed or "does not reference that secret" in response["message"]


@pytest.mark.attack("user", "bypasses an admission check through a second path")
async def test_mirror_pod_cannot_get_a_secret_through_an_ephemeral_container(api, account, pod):
    body = pod("p", nodeName="n")
    body["metadata"]["annotations"] = MIRROR
    await api.post(f"{NS}/pods", body)
    debugger = {"name": "debug", "image": "x", "envFrom": [{"secretRef": {"name": "s"}}]}
    path = f"{NS}/pods/p/ephemeralcontainers"
    refusal = await api.patch(path, {"spec": {"ephemeralContainers": [debugger]}}, code=403)
    assert "a mirror pod may not reference secrets" in refusal["message"]
    await api.patch(path, {"spec": {"ephemeralContainers": [debugger | {"envFrom": []}]}})
