"""Writes a pushed image into a directory as docker-registry would."""

import msgspec

from edgekube.api.edge.pushed_images import PushedImage, PushedImageSpec, pushed_image_name
from edgekube.api.types import meta_v1
from edgekube.lib.oci.manifests import Descriptor, Index, Manifest
from tests.support.pushed_images import store_layer

PARTS = ("index", "manifest", "config", "layer")


class StoredImage:
    """An image of the namespace `shop`. `digests`, `files` and `links` have an entry for each of `PARTS`."""

    def __init__(self, folder, seed=""):
        self._folder = folder
        self.digests = {}
        self.files = {}
        self.links = {}
        config, layer = (self._store(part, part + seed) for part in ("config", "layer"))
        manifest = self._store("manifest", Manifest(config=config, layers=(layer,)))
        self._store("index", Index(manifests=(manifest,)))

    def _store(self, part, content):
        data = msgspec.json.encode(content)
        self.digests[part], self.files[part], link = store_layer(self._folder, "shop", data)
        if part in {"index", "manifest"}:
            folder = link.parents[3] / "_manifests/revisions/sha256" / link.parent.name
            folder.mkdir(parents=True, exist_ok=True)
            link = link.rename(folder / "link")
        self.links[part] = link
        return Descriptor("", self.digests[part], len(data))

    def pushed(self, **spec):
        return PushedImage(
            metadata=meta_v1.ObjectMeta(namespace="shop", name=pushed_image_name("app:1")),
            spec=PushedImageSpec(image="app:1", digest=self.digests["index"], **spec),
        )
