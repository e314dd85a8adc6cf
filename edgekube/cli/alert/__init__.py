"""Implement `edgekube alert`, which controls how the owner is notified of problems."""

import argparse

from edgekube.cli.commands import Command
from edgekube.cli.parsing import describe

SUBCOMMANDS = (
    Command("add", "send alerts or heartbeats to a URL", "alert.destinations"),
    Command("list", "list the destinations of alerts, and the silences", "alert.destinations"),
    Command("remove", "stop sending to a destination", "alert.destinations"),
    Command("test", "make the server send a test message", "alert.destinations"),
    Command("silence", "stop reporting a known problem", "alert.silence"),
    Command("unsilence", "report a silenced problem again", "alert.silence"),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube alert`."""
    describe(
        parser,
        """
        The server sends a message when a problem appears in `edgekube status`, and another when it is
        resolved. A dead server sends nothing, so also add a heartbeat.
        """,
        examples="""
        # Get alerts in the ntfy app
        edgekube alert add https://ntfy.sh/TOPIC

        # Let Healthchecks notify you when the server is down
        edgekube alert add --heartbeat https://hc-ping.com/UUID
        """,
    )
