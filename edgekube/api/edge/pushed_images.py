"""Defines the PushedImage kind, and the names by which pods and nodes refer to pushed images.

`edgekube image push` uploads an image to a server and records its tag as a PushedImage. The pods of the same
namespace then get this image instead of the registry's image with that name. The name of the object derives
from the image name, so every component finds it without a search.

Servers, backups and nodes keep images after their namespace was deleted. They store them under the name of
the namespace's *repository*, which contains a UID, so that a new namespace with the same name gets none.
"""

import hashlib
import re
from collections.abc import Iterable

import msgspec

from edgekube.api.edge.pod_rollouts import in_place_update_of, update_of
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.oci.reference import names_registry, parse_reference
from edgekube.lib.text_cache import cache_short_texts

PUSHED_IMAGES_PATH = "edgekube.io/v1/pushedimages"
REGISTRY_SUBRESOURCE = "registry"
"""The subresource that serves the OCI distribution API."""
PUSHED_HOST = "pushed.edgekube.internal"
"""The registry host in the names of pushed images on a node. It is never resolved."""
REPOSITORY_ANNOTATION = "edgekube.io/image-repository"
"""The repository of a PushedImage, or of a restored namespace. The API server keeps it from changing."""
MAX_PREVIOUS_DIGESTS = 2
READABLE_NAME_LENGTH = 22
HASH_LENGTH = 40
"""Nodes store a push under the name of its object, so two image names must never share that name."""
_DEFAULT_PREFIX = re.compile(r"\A(?:localhost/|(?:index\.)?docker\.io/)?(?:library/(?=[^/]*\Z))?")


class _Value(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    pass


class PushedImageSpec(_Value, frozen=True, kw_only=True):
    """The newest push of an image."""

    image: str
    """The name by which pods refer to the image, such as myapp:1."""
    digest: str
    """The digest of the image's OCI index."""
    platforms: tuple[str, ...] = ()
    """The platforms that the image supports, such as linux/arm64."""
    size_bytes: int = 0
    """The compressed size of all platforms together."""
    pushed_at: str = ""
    """The time of the push, in RFC 3339 format."""
    previous_digests: tuple[str, ...] = ()
    """The digests of up to two earlier pushes with this name, newest first. Servers keep their layers."""


class ImageCopy(_Value, frozen=True, kw_only=True):
    """The state of one server's copy of a pushed image."""

    server: str
    """The name of the server."""
    observed_generation: int = 0
    """The generation of the PushedImage that the server has checked."""
    digest: str = ""
    """The digest of the image that the server stores completely. It is empty if the server has no copy."""
    error: str = ""
    """The reason why the server could not copy the image from another server."""


class PushedImageStatus(_Value, frozen=True, kw_only=True):
    """The copies of a pushed image, and whether the image is in use."""

    copies: tuple[ImageCopy, ...] = ()
    """One entry for each server."""
    unused_since: str = ""
    """The time since which no pod, workload or revision has named the image. It is empty while one does."""
    retained_digests: tuple[str, ...] = ()
    """The pushes that belong to a revision of a workload. Servers keep them, and nodes may download them."""


class PushedImage(_Value, frozen=True, kw_only=True):
    """A container image that the servers store for the pods of one namespace."""

    api_version: str = msgspec.field(default_factory=lambda: "edgekube.io/v1")
    kind: str = msgspec.field(default_factory=lambda: "PushedImage")
    metadata: meta_v1.ObjectMeta
    spec: PushedImageSpec
    status: PushedImageStatus = PushedImageStatus()


def without_default_prefix(image: str) -> str:
    """Remove the prefix that podman or Docker adds to the name of an image that has no registry."""
    return _DEFAULT_PREFIX.sub("", image, count=1)


@cache_short_texts(32)
def short_image_name(image: str) -> str:
    """Return the form in which image names are compared, or "" for a reference with a digest.

    For example, `myapp` and `library/myapp` become `myapp:latest`. The prefixes `localhost/` and `docker.io/`
    make different names, because a push needs different permissions for them.
    """
    if not image or "@" in image:
        return ""
    name = parse_reference(image).exact if names_registry(image) else without_default_prefix(image)
    return name if ":" in name.rpartition("/")[2] else f"{name}:latest"


@cache_short_texts(32)
def pushed_image_name(image: str) -> str:
    """Return the name of the PushedImage for an image, or "" for a reference with a digest.

    For example, `myapp:1` becomes `myapp-1-` followed by 40 hexadecimal digits.
    """
    if not (name := short_image_name(image)):
        return ""
    readable = re.sub(r"[^a-z0-9]+", "-", name[-READABLE_NAME_LENGTH:].lower()).strip("-")
    return f"{readable}-{hashlib.sha256(name.encode()).hexdigest()[:HASH_LENGTH]}".lstrip("-")


def missing_push_message(image: str, pushed: Iterable[PushedImage]) -> str:
    """Return a sentence about an image that was pushed only with other tags or prefixes, or else ""."""
    name = short_image_name(image)
    names = sorted(short_image_name(each.spec.image) for each in pushed)
    repository = without_default_prefix(name).rpartition(":")[0]
    tags = [each for each in names if without_default_prefix(each).rpartition(":")[0] == repository]
    if not tags or name in tags:
        return ""
    return f'The image "{image}" was not pushed to this namespace, which has only {", ".join(tags)}.'


def pod_spec_images(spec: core_v1.PodSpec) -> set[str]:
    """Return the images of all kinds of containers and of the image volumes."""
    images = {container.image for container in (*spec.init_containers, *spec.containers)}
    images.update(container.image for container in spec.ephemeral_containers)
    return images | {volume.image.reference for volume in spec.volumes if volume.image is not None}


def pushed_image_names(pod: core_v1.Pod) -> set[str]:
    """Return the names of the PushedImages that a pod uses if they exist. Its node may download them.

    They include the images of the pod's next version, and those to which its node may have to return.
    A mirror pod uses none, because a stolen node could otherwise create one to get any image.
    """
    if is_mirror_pod(pod):
        return set()
    images = pod_spec_images(pod.spec)
    if update := update_of(pod):
        images.update(update.images)
    if trial := in_place_update_of(pod):
        images.update(trial.previous_images.values())
    return set(map(pushed_image_name, images)) - {""}


def kept_digests(pushed: PushedImage) -> set[str]:
    """Return the index digests of those pushes of an image that the servers keep."""
    return {pushed.spec.digest, *pushed.spec.previous_digests, *pushed.status.retained_digests}


def namespace_repository(namespace: core_v1.Namespace) -> str:
    """Return the repository of a namespace, which is NAME.UID. A restored namespace keeps its earlier one."""
    meta = namespace.metadata
    return meta.annotations.get(REPOSITORY_ANNOTATION, f"{meta.name}.{meta.uid}")


def repository_of(pushed: PushedImage) -> str:
    """Return the repository of a stored PushedImage. The API server sets it at the creation."""
    return pushed.metadata.annotations.get(REPOSITORY_ANNOTATION, pushed.metadata.namespace)


def repository_namespace(repository: str) -> str:
    """Return the name of the namespace that has or had a repository."""
    return repository.partition(".")[0]


def local_reference(pushed: PushedImage) -> str:
    """Return the name under which a node stores the newest push of an image."""
    return push_reference(repository_of(pushed), pushed.metadata.name, digest=pushed.spec.digest)


def push_reference(repository: str, name: str, *, digest: str) -> str:
    """Return the name under which a node stores one push. `name` is the name of the PushedImage."""
    return f"{PUSHED_HOST}/{repository}/{name}:{digest.replace(':', '-')}"
