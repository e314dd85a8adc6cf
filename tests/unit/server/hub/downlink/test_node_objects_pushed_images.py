"""Tests which PushedImages the hub sends to a node."""

from edgekube.api.edge.pod_rollouts import UPDATE_ANNOTATION, PodUpdate, encode
from edgekube.api.edge.pushed_images import pushed_image_name
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import Key
from tests.support.waiting import until

FIRST, SECOND = (f"sha256:{digit * 64}" for digit in "12")


async def test_node_receives_only_the_pushed_images_of_its_pods_and_their_updates(cluster):
    for image in ("app:1", "app:2", "other:1"):
        metadata = {"namespace": "default", "name": pushed_image_name(image)}
        pushed = {"metadata": metadata, "spec": {"image": image, "digest": FIRST}}
        await cluster.client.create(PUSHED_IMAGES, pushed, namespace="default")
    await cluster.pod("p", spec={"containers": [{"name": "main", "image": "library/app:1"}]})
    async with cluster.hub_running(), cluster.node_running() as link, cluster.node_running("n2") as other:

        def received():
            return {each.spec.image: each.spec.digest for each in link.cache.pushed_images}

        await until(lambda: received() == {"app:1": FIRST} and cluster.settled("n1", "n2"))
        key = Key("default", pushed_image_name("app:1"))
        await cluster.client.patch(PUSHED_IMAGES, key, {"spec": {"digest": SECOND}})
        await until(lambda: received() == {"app:1": SECOND})
        annotations = {UPDATE_ANNOTATION: encode(PodUpdate(id="1", images=("app:2",)))}
        await cluster.client.patch(PODS, Key("default", "p"), {"metadata": {"annotations": annotations}})
        await until(lambda: received() == {"app:1": SECOND, "app:2": FIRST})
        assert not list(other.cache.pushed_images)
