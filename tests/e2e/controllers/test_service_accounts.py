"""Tests ServiceAccounts, their tokens in pods, and the root CA ConfigMap on a real cluster."""

import pytest

from tests.support.e2e.manifests import IDLE_COMMAND, IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def test_pod_token_has_service_account_permissions_until_pod_is_deleted(
    namespace_name, k, kubectl_with_token
):
    k("create", "serviceaccount", "reader")
    k("create", "role", "reader", "--verb=get,list", "--resource=configmaps")
    k("create", "rolebinding", "reader", "--role=reader", f"--serviceaccount={namespace_name}:reader")
    k(
        "run",
        "p",
        f"--image={IMAGE}",
        "--overrides",
        '{"spec":{"serviceAccountName":"reader"}}',
        "--",
        *IDLE_COMMAND,
    )
    k.wait_for_pod("p")
    token_dir = "/var/run/secrets/kubernetes.io/serviceaccount"
    assert k("exec", "p", "--", "cat", f"{token_dir}/namespace") == namespace_name
    assert k("exec", "p", "--", "cat", f"{token_dir}/ca.crt") == k(
        "get", "cm", "kube-root-ca.crt", "-o", "jsonpath={.data.ca\\.crt}"
    )
    token = k("exec", "p", "--", "cat", f"{token_dir}/token")
    assert "kube-root-ca.crt" in kubectl_with_token(token, "get", "cm")
    assert 'cannot list resource "secrets"' in kubectl_with_token(token, "get", "secrets", check=False)
    k("delete", "pod", "p", "--grace-period=0", "--force")
    eventually(
        lambda: "Unauthorized" in kubectl_with_token(token, "get", "cm", check=False),
        "the token of the deleted pod is rejected",
    )


def test_default_service_account_and_root_ca_config_map_are_recreated(k):
    k("delete", "serviceaccount", "default")
    eventually(lambda: "default" in k("get", "sa", "-o", "name"), "the default ServiceAccount is recreated")
    k("delete", "configmap", "kube-root-ca.crt")
    eventually(
        lambda: "kube-root-ca.crt" in k("get", "cm", "-o", "name"), "the root CA ConfigMap is recreated"
    )
