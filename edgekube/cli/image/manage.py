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
from edgekube.cli.names import get_object, listed_namespace, node_name, require_namespace, select
from edgekube.cli.output import add_output, print_listing
from edgekube.cli.parsing import UsageError, describe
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
    parser.add_argument("-A", "--all-namespaces", action="store_true", help="include all namespaces")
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
        """,
    )
    parser.add_argument("images", nargs="+", metavar="IMAGE", help="the name or the digest of a pushed image")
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
    pushed = list_objects(session, PUSHED_IMAGES, session.namespace)
    selected = (select_image(text, pushed) for text in options.images)
    images = {each.metadata.name: each.spec.image for each in selected}
    for pod in () if options.force else list_objects(session, PODS, session.namespace):
        if used := images.keys() & pushed_image_names(pod):
            raise UsageError(f"the pod {pod.metadata.name} uses {images[min(used)]}. Stop it, or add --force")
    for name, image in images.items():
        session.client.request("DELETE", PUSHED_IMAGES.path(session.namespace, name))
        print(f'image "{image}" removed')


def select_image(text: str, pushed: Sequence[PushedImage]) -> PushedImage:
    """Return the image with this name, object name or digest, or raise UsageError."""
    digest = text.rpartition("sha256:")[2]
    found = [each for each in pushed if each.metadata.name == pushed_image_name(text)] or [
        each
        for each in pushed
        if text.removeprefix(f"{each.metadata.namespace}/") in {each.metadata.name, each.spec.image}
        or text == local_reference(each)
        or (len(digest) >= SHORT_DIGEST_LENGTH and each.spec.digest.startswith(f"sha256:{digest}"))
    ]
    by_image = {each.spec.image: each for each in found}
    return by_image[select("pushed image", text, (each.spec.image for each in pushed), matches=by_image)]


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
