"""Places image archives where a node imports them."""

import pytest

from tests.support.kubelet.pulled_images import runs


@pytest.fixture
def put(harness, pod_factory):
    """Return a function that adds a pod with one container."""

    def put(image, policy="Always"):
        name = f"pod-{len(list(harness.cache.pods))}"
        container = {"name": "main", "image": image, "imagePullPolicy": policy}
        pod = pod_factory({"containers": [container]}, name=name, uid=name)
        harness.put(pod)
        return pod

    return put


async def image_id_of(harness, pod):
    """Wait until the pod runs, which must take less time than the shortest back-off."""
    await harness.until(lambda: runs(harness, pod), seconds=5)
    [container] = harness.assembly._containers.of_pod(pod.metadata.uid)
    return container.image_id
