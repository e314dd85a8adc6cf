"""Implement the built-in `edgekube logs`, which runs when kubectl is not installed."""

import argparse
import math
import sys

from edgekube.cli.kubectl.containers import add_container_arguments, choose_container
from edgekube.cli.parsing import add_duration, describe
from edgekube.cli.session import open_session


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        If the pod has several containers, select one with `--container`.
        """,
        examples="""
        # Follow the log of a pod
        edgekube logs web-0 -f

        # Find out why a container restarted
        edgekube logs web-0 --previous --tail 20
        """,
    )
    add_container_arguments(parser)
    parser.add_argument("-f", "--follow", action="store_true", help="keep printing new log lines")
    parser.add_argument(
        "-p", "--previous", action="store_true", help="print the log from before the container's last restart"
    )
    parser.add_argument(
        "--tail",
        type=int,
        default=-1,
        metavar="LINES",
        help="print only this many lines from the end of the log (default: all lines)",
    )
    add_duration(
        parser,
        "--since",
        default=0.0,
        text="print only lines newer than this duration, such as 5m (default: all lines)",
    )
    parser.add_argument("--timestamps", action="store_true", help="begin each log line with its timestamp")


def run(options: argparse.Namespace) -> None:
    """Print the log of one container."""
    with open_session(options) as session:
        query = {
            "container": choose_container(session, options),
            "follow": "true" if options.follow else "",
            "previous": "true" if options.previous else "",
            "timestamps": "true" if options.timestamps else "",
            "tailLines": str(options.tail) if options.tail >= 0 else "",
            "sinceSeconds": str(math.ceil(options.since)) if options.since else "",
        }
        path = session.pods.path(session.namespace, options.pod, "log")
        for chunk in session.client.stream(path, {name: value for name, value in query.items() if value}):
            sys.stdout.buffer.write(chunk)
            sys.stdout.buffer.flush()
