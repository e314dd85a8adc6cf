"""The `edgekube image` subcommands, which manage the images that the cluster's servers store."""

import argparse

from edgekube.cli.commands import Command
from edgekube.cli.parsing import describe

SUBCOMMANDS = (
    Command("push", "upload an image from Docker, podman or an archive", "image.push", aliases=("add",)),
    Command("list", "list the pushed images, or the images on a node", "image.manage"),
    Command("remove", "delete pushed images", "image.manage"),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube image`."""
    describe(
        parser,
        """
        These commands let pods run images without a registry, and work on any computer that has a kubeconfig.
        If a node uses Docker or cannot reach a server, copy an archive to its folder
        `/var/lib/edgekube/agent/images` instead.
        """,
        examples="""
        # Upload an image from Docker or podman to the cluster
        edgekube image push myapp:1
        """,
    )
