"""Finds the images that users have pushed to the cluster for the pods on this node."""

from edgekube.api.edge.image_pins import ImagePin
from edgekube.api.edge.pushed_images import (
    PushedImage,
    local_reference,
    push_reference,
    pushed_image_name,
    repository_namespace,
    short_image_name,
)
from edgekube.api.resource import Key
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.aio import Signal


class PushedImages:
    """Resolves image names with the node's stored copy of its PushedImages, so it also works offline."""

    def __init__(self, cache: ObjectCache[PushedImage]) -> None:
        self._cache = cache
        self._changed = Signal()
        cache.subscribe(lambda _old, _new: self._changed.notify())

    def resolve(self, namespace: str, image: str) -> str:
        """Return the local name of the newest push of an image, or "" if the namespace has no such push."""
        pushed = self._cache.get(Key(namespace, pushed_image_name(image))) if len(self._cache) else None
        if pushed is None or short_image_name(pushed.spec.image) != short_image_name(image):
            return ""
        return local_reference(pushed)

    def references(self) -> dict[str, str]:
        """Return the namespaces of all pushed images that the node's pods use, by local name."""
        return {local_reference(pushed): pushed.metadata.namespace for pushed in self._cache}

    async def wait_for_change(self, namespace: str, image: str, *, resolved: str) -> None:
        """Wait until `resolve` returns something other than `resolved`."""
        await self._changed.until_changed(lambda: self.resolve(namespace, image), resolved)


def pinned_reference(namespace: str, pin: ImagePin) -> str:
    """Return the local name of the push that a revision contains."""
    # A pin must not select the repository of another namespace. No image is stored under the name alone.
    repository = pin.repository if repository_namespace(pin.repository) == namespace else namespace
    return push_reference(repository, pushed_image_name(pin.image), digest=pin.digest)
