"""The `edgekube image` subcommands, which manage the images that the cluster's servers store."""

import argparse

from edgekube.cli.commands import LINUX, Command
from edgekube.cli.parsing import describe

SUBCOMMANDS = (
    Command("push", "upload an image to the cluster, so that nodes need no registry", "image.push"),
    Command("import", "import images from archives", "image.local", needs=LINUX),
    Command("list", "list the images of the node", "image.local", needs=LINUX),
    Command("remove", "remove images from the node", "image.local", needs=LINUX),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube image`."""
    describe(
        parser,
        """
        These commands let pods run images without a registry. `push` uploads an image to the cluster, from
        any computer. The others need root, and act on this machine's node or on all nodes of a lab.
        """,
        examples="""
        # Upload an image from Docker or podman to the cluster
        edgekube image push myapp:1

        # Import an image that `podman save` wrote into this machine's node
        sudo edgekube image import app.tar

        # List the node's images
        sudo edgekube image ls
        """,
    )
