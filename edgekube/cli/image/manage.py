"""Implement `edgekube image list` and `edgekube image remove`."""

import argparse
from collections.abc import Sequence
from typing import Any

import msgspec

from edgekube.api.edge.pushed_images import (
    PushedImage,
    local_reference,
    pushed_image_name,
    pushed_image_names,
)
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import Key, key_of
from edgekube.cli.names import get_object, listed_namespace, node_name, require_namespace, select
from edgekube.cli.output import add_output, print_listing
from edgekube.cli.parsing import UsageError, add_all_namespaces, describe
from edgekube.cli.session import Session, list_objects

HEADER = ("NAMESPACE", "IMAGE", "DIGEST", "PLATFORMS", "SIZE", "COPIES", "PUSHED")
SHORT_DIGEST_LENGTH = 12


def add_list(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube image list` and add its arguments."""
    describe(
        parser,
        """
        The column `COPIES` shows how many of the servers store each pushed image.
        """,
        examples="""
        # List the pushed images of all namespaces
        edgekube image list -A

        # List the images on a node, including those from registries and archives
        edgekube image list --node pi2
        """,
    )
    add_all_namespaces(parser)
    parser.add_argument(
        "--node",
        type=node_name,
        help="list the 50 largest images that this node has reported (default: none)",
    )
    add_output(parser)


def add_remove(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube image remove` and add its arguments."""
    describe(
        parser,
        """
        Pods then pull that name from its registry. Nodes delete their own copies when they need the space.
        """,
        examples="""
        # Delete an old version
        edgekube image remove myapp:1

        # Delete an image of the namespace shop
        edgekube image remove shop/myapp:1
        """,
    )
    parser.add_argument(
        "images",
        nargs="+",
        metavar="IMAGE",
        help="the name or the digest of a pushed image, optionally after `NAMESPACE/`",
    )
    parser.add_argument("--force", action="store_true", help="delete the image even if pods use it")


def run_list(session: Session, options: argparse.Namespace) -> None:
    """List the pushed images, or the images of a node."""
    if options.node:
        node = get_object(session, "/api/v1/nodes", what="node", name=options.node)
        items = node.get("status", {}).get("images", [])
        rows = [[name, _size(item)] for item in items for name in item.get("names") or ["<none>"]]
        print_listing(options, items, ("IMAGE", "SIZE"), rows, empty="The node has reported no images.")
    else:
        namespace = listed_namespace(session, options)
        items = [_record(each) for each in list_objects(session, PUSHED_IMAGES, namespace)]
        where = f"the namespace {namespace}. To see all namespaces, add -A" if namespace else "the cluster"
        print_listing(
            options, items, HEADER, list(map(_row, items)), empty=f"No image was pushed to {where}."
        )


def run_remove(session: Session, options: argparse.Namespace) -> None:
    """Delete pushed images. If one of them is unknown or in use, none is deleted."""
    require_namespace(session, session.namespace)
    listed = session.get_permitted(PUSHED_IMAGES.path, options.namespace)
    pushed = msgspec.convert(listed["items"], list[PushedImage])
    selected = (select_image(text, pushed, namespace=session.namespace) for text in options.images)
    images = {key_of(each): each.spec.image for each in selected}
    for namespace in () if options.force else sorted({key.namespace for key in images}):
        for pod in list_objects(session, PODS, namespace):
            if used := images.keys() & {Key(namespace, name) for name in pushed_image_names(pod)}:
                raise UsageError(
                    f"the pod {pod.metadata.name} uses {images[min(used)]}. Stop it, or add --force"
                )
    for key, image in images.items():
        session.client.request("DELETE", PUSHED_IMAGES.path(*key))
        print(f'image "{image}" removed from the namespace {key.namespace}')


def select_image(text: str, pushed: Sequence[PushedImage], *, namespace: str) -> PushedImage:
    """Return the image that IMAGE or NAMESPACE/IMAGE names. The former must be in `namespace`.

    Raises:
        UsageError: No image matches, or several do. An image's own name can contain slashes, so
            NAMESPACE/IMAGE is ambiguous if any namespace has an image with that whole name.
    """
    text = text.removeprefix("Image ").removeprefix("PushedImage ")
    prefix, _, rest = text.partition("/")
    qualified = [each for each in pushed if each.metadata.namespace == prefix and _has_name(each, rest)]
    found = {f"{each.spec.image} -n {prefix}": each for each in qualified}
    for each in pushed:
        if (
            _has_name(each, text)
            and each not in qualified
            and (qualified or each.metadata.namespace == namespace)
        ):
            found[_full_name(each)] = each
    return found[select("pushed image", text, map(_full_name, pushed), matches=found)]


def _full_name(pushed: PushedImage) -> str:
    return f"{pushed.metadata.namespace}/{pushed.spec.image}"


def _has_name(pushed: PushedImage, text: str) -> bool:
    """Return whether a text is an image's name, object name, name on a node or digest."""
    digest = text.rpartition("sha256:")[2]
    return (
        pushed.metadata.name in {text, pushed_image_name(text)}
        or text in {pushed.spec.image, local_reference(pushed)}
        or (len(digest) >= SHORT_DIGEST_LENGTH and pushed.spec.digest.startswith(f"sha256:{digest}"))
    )


def _record(pushed: PushedImage) -> dict[str, Any]:
    return {
        "namespace": pushed.metadata.namespace,
        **msgspec.to_builtins(pushed.spec),
        "copies": [msgspec.to_builtins(copy) for copy in pushed.status.copies],
    }


def _row(item: dict[str, Any]) -> list[str]:
    stored = sum(copy.get("digest") == item["digest"] for copy in item["copies"])
    return [
        item["namespace"],
        item["image"],
        item["digest"].removeprefix("sha256:")[:SHORT_DIGEST_LENGTH],
        ",".join(item.get("platforms", ())),
        _size(item),
        f"{stored}/{len(item['copies']) or 1}",
        item.get("pushedAt", ""),
    ]


def _size(item: dict[str, Any]) -> str:
    return f"{item.get('sizeBytes', 0) / 1e6:.1f}MB"
