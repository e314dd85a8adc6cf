"""Implement `edgekube help`, which prints the full help page of a command."""

import argparse

from edgekube.cli.commands import ROOT, build_parser, resolve
from edgekube.cli.help_page import as_text, page_of
from edgekube.cli.parsing import describe


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube help` and add its arguments."""
    describe(
        parser,
        """
        The page describes every option, while `--help` only names the less common ones. The Debian package
        installs the same pages as man pages, such as `man edgekube-token-add`.
        """,
        examples="""
        # List all commands
        edgekube help

        # Describe every setting that can be installed
        edgekube help install

        # Describe a subcommand
        edgekube help token add
        """,
    )
    parser.add_argument("topic", nargs="*", metavar="COMMAND", help="a command and an optional subcommand")


def run(options: argparse.Namespace) -> None:
    """Print the help page of the selected command, or the list of commands."""
    command, rest = resolve(ROOT, options.topic)
    parser = build_parser(command)
    if rest and parser.listed_commands:
        parser.parse(rest)  # This reports the unknown subcommand.
    print(as_text(page_of(parser), is_full=True), end="")
