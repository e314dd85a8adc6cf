"""Tests ResourceQuota accounting and enforcement on a real cluster."""

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def test_resource_quota_counts_usage_rejects_excess_and_releases_deleted_pods(cluster, namespace_name, k):
    k("create", "quota", "few", "--hard=pods=1,requests.cpu=100m,configmaps=3")

    def used():
        return (
            cluster.get(core.RESOURCE_QUOTAS, "few", namespace=namespace_name)
            .get("status", {})
            .get("used", {})
        )

    eventually(lambda: used().get("configmaps") == "1", "the existing ConfigMap is counted")
    refused = k("run", "p", f"--image={IMAGE}", check=False)
    assert "must specify requests.cpu for: p" in refused
    overrides = (
        '{"spec":{"containers":[{"name":"p","image":"%s","command":["sh","-c","trap exit TERM; '
        'sleep 3600 & wait"],"resources":{"requests":{"cpu":"60m"}}}]}}'
    )
    k("run", "p", f"--image={IMAGE}", "--overrides", overrides % IMAGE)
    again = k(
        "run", "q", f"--image={IMAGE}", "--overrides", overrides.replace('"p"', '"q"') % IMAGE, check=False
    )
    assert (
        "exceeded quota: few, requested: pods=1,requests.cpu=60m, used: pods=1,requests.cpu=60m, "
        "limited: pods=1,requests.cpu=100m" in again
    )
    k("delete", "pod", "p", "--grace-period=0", "--force")
    eventually(lambda: used().get("pods") == "0", "the deleted pod no longer counts")
    k("run", "q", f"--image={IMAGE}", "--overrides", overrides.replace('"p"', '"q"') % IMAGE)
