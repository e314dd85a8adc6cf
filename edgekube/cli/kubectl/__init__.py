"""Implement `edgekube kubectl`, which runs the installed kubectl or a built-in version of a command.

`program` finds and runs kubectl. The other modules run only when it is not installed, which is the normal
case on a board. Each supports a subset of kubectl's flags and prints the same output. Read `get` first.
"""

import argparse

from edgekube.cli.commands import API, Command
from edgekube.cli.parsing import describe

SUBCOMMANDS = (
    Command("get", "display one or many resources", "kubectl.get", API),
    Command("apply", "create or update resources from manifests", "kubectl.apply", API),
    Command("delete", "delete resources by file, name or selector", "kubectl.delete", API),
    Command("logs", "print the log of a container", "kubectl.logs", API),
    Command("exec", "execute a command in a container", "kubectl.exec", API),
    Command("cordon", "mark a node as unschedulable", "kubectl.drain"),
    Command("uncordon", "mark a node as schedulable", "kubectl.drain"),
    Command("drain", "evict the pods of a node in preparation for maintenance", "kubectl.drain"),
    Command("version", "print the versions of edgekube and the server", "kubectl.version", API),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube kubectl`."""
    describe(
        parser,
        """
        If kubectl is installed, edgekube runs it with the cluster's kubeconfig. Otherwise, only `rollout` and
        the built-in subcommands below work. You can omit the word `kubectl`, except before `certificate` and
        `config`.
        """,
        examples="""
        # List the pods of all namespaces
        edgekube kubectl get pods -A

        # Deploy an application, with the short form
        edgekube apply -f app.yaml
        """,
    )
