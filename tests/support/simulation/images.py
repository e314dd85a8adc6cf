"""Simulates pulls that take time, need a network, and return whichever build a tag currently names."""

import asyncio
import re
from dataclasses import replace
from typing import NamedTuple

from edgekube.api.edge.pushed_images import PUSHED_HOST
from edgekube.host.runtime.base import ImageInfo, ImagePullError, PullTooLarge, RegistryUnavailable
from edgekube.lib.oci.reference import parse_reference
from edgekube.testing.runtime.machine import FakeImage
from edgekube.testing.runtime.runtime import FakeImages
from tests.support.simulation.determinism import now

IMAGE_BYTES = 50_000_000
DIGEST = re.compile(r"sha256[:-]([0-9a-f]{64})")


class Registry:
    """A registry on the Internet. An image's digest equals its ID."""

    def __init__(self, *, is_reachable, pull_seconds):
        self.is_reachable = is_reachable
        self.pull_seconds = pull_seconds
        self._builds = {}

    def push(self, name, image):
        self._builds.setdefault(name, []).append(image)

    def builds_of(self, name):
        return self._builds.get(name, ())

    def resolve(self, name):
        """Return the ID of the image that a reference names, or "" if it does not exist."""
        if digest := DIGEST.search(name):
            return digest[1]
        return self._builds[name][-1].image_id if name in self._builds else ""


class Download(NamedTuple):
    """An attempt to pull an image that the node does not have."""

    at: float
    name: str
    exists: bool


class NetworkImages(FakeImages):
    def __init__(self, node, registry):
        super().__init__(node.machine)
        self._node = node
        self._registry = registry

    async def pull(self, image, _credentials=None, *, max_bytes=None, **_options):
        image_id = self._registry.resolve(image)
        is_new = image_id not in self._machine.images
        if is_new:
            self._node.downloads.append(Download(now(), image, bool(image_id)))
        await asyncio.sleep(0.1)
        self._require_route(image)
        if not image_id:
            raise ImagePullError(f"{image}: manifest unknown", problem_reason="ImageNotFound")
        if is_new:
            if max_bytes is not None and max_bytes < IMAGE_BYTES:
                raise PullTooLarge(image)
            await asyncio.sleep(self._registry.pull_seconds)
            self._require_route(image)
        self._store(image, image_id)
        return image_id

    def _require_route(self, image):
        node = self._node
        if image.startswith(PUSHED_HOST):
            has_route = node.is_reachable
        else:
            has_route = self._registry.is_reachable and node.has_network and not node.faults["registry"]
        if not has_route:
            raise RegistryUnavailable(f"{image}: no route to host", problem_reason="RegistryUnreachable")

    def _store(self, name, image_id):
        images = self._machine.images
        reference = parse_reference(name)
        images.setdefault(image_id, FakeImage(ImageInfo(id=image_id, names=(), size=IMAGE_BYTES), ("serve",)))
        if not reference.digest:
            self._machine.tag(image_id, name)
        info = replace(images[image_id].info, digests=(f"{reference.repository}@sha256:{image_id}",))
        images[image_id] = replace(images[image_id], info=info)
