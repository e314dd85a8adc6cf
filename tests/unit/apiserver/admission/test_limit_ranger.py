"""Tests of the LimitRanger admission plugin through the API: defaults, limits and error messages."""

import pytest

NS = "/api/v1/namespaces/default"


async def create_limit_range(api, **item):
    body = {"metadata": {"name": "l"}, "spec": {"limits": [{"type": "Container", **item}]}}
    await api.post(f"{NS}/limitranges", body)


def containers(**resources):
    return [{"name": "c", "image": "localhost/x:1", "resources": resources}]


async def test_limit_range_defaults_are_applied_and_recorded_in_an_annotation(api, account, pod):
    await create_limit_range(api, default={"cpu": "500m", "memory": "1Gi"}, defaultRequest={"cpu": "250m"})
    init = [{"name": "i", "image": "localhost/x:1", "resources": {"limits": {"cpu": "1"}}}]
    created = await api.post(f"{NS}/pods", pod("p", initContainers=init))
    resources = created["spec"]["containers"][0]["resources"]
    assert resources["limits"] == {"cpu": "500m", "memory": "1Gi"}
    assert resources["requests"]["cpu"] == "250m"
    # The request was already defaulted from the container's own limit.
    assert created["spec"]["initContainers"][0]["resources"]["requests"]["cpu"] == "1"
    annotation = created["metadata"]["annotations"]["kubernetes.io/limit-ranger"]
    assert annotation.startswith("LimitRanger plugin set: cpu")
    assert "cpu, memory limit for container c" in annotation
    assert "memory limit for init container i" in annotation


@pytest.mark.parametrize(
    ("item", "resources", "message"),
    [
        (
            {"max": {"memory": "1Gi"}},
            {"limits": {"memory": "1536Mi"}},
            "maximum memory usage per Container is 1Gi, but limit is 1536Mi",
        ),
        (
            {"min": {"memory": "500Mi"}},
            {"requests": {"memory": "100Mi"}},
            "minimum memory usage per Container is 500Mi, but request is 100Mi",
        ),
        (
            {"maxLimitRequestRatio": {"cpu": "2"}},
            {"requests": {"cpu": "100m"}, "limits": {"cpu": "300m"}},
            "cpu max limit to request ratio per Container is 2, but provided ratio is 3.000000",
        ),
        (
            {"maxLimitRequestRatio": {"cpu": "2"}},
            {},
            "cpu max limit to request ratio per Container is 2, but no request is specified or request is 0",
        ),
        ({"type": "Pod", "max": {"cpu": "1"}}, {}, "maximum cpu usage per Pod is 1.  No limit is specified"),
        (
            {"type": "Pod", "max": {"cpu": "1"}},
            {"limits": {"cpu": "1500m"}},
            "maximum cpu usage per Pod is 1, but limit is 1500m",
        ),
    ],
)
async def test_pod_that_violates_a_limit_range_is_rejected(api, account, pod, item, resources, message):
    await create_limit_range(api, **item)
    status = await api.post(f"{NS}/pods", pod("p", containers=containers(**resources)), code=403)
    assert status["message"] == f'pods "p" is forbidden: {message}'


async def test_two_limit_range_violations_are_reported_in_one_error(api, account, pod):
    await create_limit_range(api, type="Pod", max={"cpu": "1", "memory": "1Gi"})
    big = containers(limits={"cpu": "2", "memory": "2Gi"})
    status = await api.post(f"{NS}/pods", pod("p", containers=big), code=403)
    assert status["message"] == (
        'pods "p" is forbidden: [maximum cpu usage per Pod is 1, but limit is 2, '
        "maximum memory usage per Pod is 1Gi, but limit is 2Gi]"
    )


async def test_pvc_size_must_be_within_the_limit_range(api):
    await create_limit_range(
        api, type="PersistentVolumeClaim", min={"storage": "1Gi"}, max={"storage": "2Gi"}
    )

    def claim(name, size):
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}
        return {"metadata": {"name": name}, "spec": spec}

    path = f"{NS}/persistentvolumeclaims"
    assert (
        "minimum storage usage per PersistentVolumeClaim is 1Gi, but request is 500Mi"
        in (await api.post(path, claim("a", "500Mi"), code=403))["message"]
    )
    assert (
        "maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 3Gi"
        in (await api.post(path, claim("a", "3Gi"), code=403))["message"]
    )
    await api.post(path, claim("a", "2Gi"))
