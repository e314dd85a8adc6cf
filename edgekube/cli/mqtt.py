"""Implement `edgekube mqtt`, which configures how node status is published over MQTT.

The server can publish to an external MQTT broker. Dashboard clients such as Home Assistant can also log in to
the server's own broker. The settings of each external broker and each dashboard user are stored in a Secret.
"""

import argparse
import getpass
import secrets
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from edgekube.api.errors import AlreadyExists, NotFound
from edgekube.cli.commands import Command
from edgekube.cli.names import parse_name, select
from edgekube.cli.output import add_output, print_records
from edgekube.cli.parsing import UsageError, add_duration, describe
from edgekube.cli.progress import Progress, poll
from edgekube.cli.session import Session
from edgekube.cli.terminal import warn
from edgekube.server.dashboards.mqtt import settings
from edgekube.server.dashboards.mqtt.settings import (
    BROKER_PREFIX,
    BROKER_TYPE,
    NAMESPACE,
    USER_PREFIX,
    USER_TYPE,
)

SECRETS, EVENTS = (f"/api/v1/namespaces/{NAMESPACE}/{plural}" for plural in ("secrets", "events"))
DEFAULT_NAME = "default"
SUBCOMMANDS = (
    Command("add", "publish the cluster's state to your own MQTT broker", aliases=("connect",)),
    Command("remove", "remove a broker or a user", aliases=("disconnect", "remove-user")),
    Command("add-user", "create a user for the server's own MQTT broker"),
    Command("list", "list the brokers and users, and the state of their connections"),
    Command("ca", "print the CA certificate of the server's own MQTT broker"),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube mqtt`."""
    describe(
        parser,
        """
        The server can publish the state of boards and workloads over MQTT. Use `add` if you already
        have a broker, such as that of Home Assistant. Otherwise, use `add-user`, and connect your dashboard
        to the server's own broker.
        """,
        examples="""
        # Publish to an existing broker
        edgekube mqtt add mqtt://192.168.1.5 --username edgekube

        # Let Node-RED log in to the server's own broker
        edgekube mqtt add-user node-red
        """,
    )


def add_add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube mqtt add` and add its arguments."""
    describe(
        parser,
        """
        The server connects to the broker, and reconnects by itself after a failure. Running the command
        again with the same `--name` replaces all settings of that connection.
        """,
        examples="""
        # Publish to a broker, and prompt for the password
        edgekube mqtt add mqtt://192.168.1.5 --username edgekube

        # Use TLS, and let the broker's clients reboot nodes
        edgekube mqtt add mqtts://broker.example.com --ca-file ca.crt --allow reboot
        """,
    )
    parser.add_argument("url", help="the broker's URL, as `mqtt://HOST[:PORT]` or `mqtts://HOST[:PORT]`")
    parser.add_argument(
        "--name", default=DEFAULT_NAME, help="a name for this connection, if you connect to several brokers"
    )
    parser.add_argument(
        "--username", default="", metavar="NAME", help="the user name for the broker (default: none)"
    )
    parser.add_argument(
        "--password-file",
        metavar="FILE",
        help=(
            "a file that contains the password, or `-` for standard input (default: prompt for the password)"
        ),
    )
    parser.add_argument(
        "--ca-file",
        type=Path,
        metavar="FILE",
        help="the CA certificate of an `mqtts://` broker (default: the system's CAs)",
    )
    parser.add_argument(
        "--discovery-prefix",
        default=settings.DISCOVERY_PREFIX,
        metavar="TOPIC",
        help="Home Assistant's discovery prefix. An empty value disables discovery",
    )
    _add_shared_options(parser)


def add_remove(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube mqtt remove` and add its arguments."""
    describe(
        parser,
        """
        For a broker, the server closes the connection and deletes its settings. For a user, the password
        stops working. After you remove the last user, the server closes the port of its own broker.
        """,
        examples="""
        # Remove the default broker
        edgekube mqtt remove

        # Remove a user
        edgekube mqtt remove node-red
        """,
    )
    parser.add_argument(
        "name",
        nargs="?",
        default=f"broker/{DEFAULT_NAME}",
        help="the broker or user, as `NAME`, `broker/NAME` or `user/NAME`",
    )


def add_add_user(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube mqtt add-user` and add its arguments."""
    describe(
        parser,
        """
        The command prints the user's password once. It replaces any user with the same name. The broker
        requires TLS, and its port is open only while it has a user.
        """,
        examples="""
        # Create a user that can only read
        edgekube mqtt add-user telegraf

        # Create a user that can also cordon nodes
        edgekube mqtt add-user node-red --allow cordon
        """,
    )
    parser.add_argument("name", help="the name of the user")
    _add_shared_options(parser)


def add_list(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube mqtt list`."""
    describe(
        parser,
        """
        The table shows the commands that each broker or user may send, and the reason why a connection has
        failed. `Connected` means that the server is connected to the broker, even if no client has logged in.
        """,
        examples="""
        # List the brokers and users
        edgekube mqtt list
        """,
    )
    add_output(parser)


def add_ca(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube mqtt ca`."""
    describe(
        parser,
        """
        A dashboard needs this certificate to verify the server's own broker. A CA rotation replaces it.
        """,
        examples="""
        # Save the certificate in a file
        edgekube mqtt ca > ca.crt
        """,
    )


def _add_shared_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--allow",
        action="append",
        default=[],
        metavar="COMMAND",
        help=(
            "allow MQTT clients to send this command: `cordon`, `reboot`, `restart`, or a single topic "
            "such as `node/NAME/reboot` or `deployment/NAMESPACE.NAME/restart` (default: none)"
        ),
    )
    add_duration(
        parser,
        "--wait",
        default="15s",
        text="how long to wait for the server's MQTT connection, or 0 to return immediately",
    )


def run_add(session: Session, options: argparse.Namespace) -> None:
    """Make the server publish to an external broker."""
    values = {
        "url": options.url,
        "username": options.username,
        "allow": ",".join(options.allow),
        "discovery-prefix": options.discovery_prefix,
        "ca.crt": options.ca_file.read_text() if options.ca_file else "",
    }
    settings.parse_broker(values)
    secret = _save(
        session,
        BROKER_PREFIX + options.name,
        kind=BROKER_TYPE,
        values=values | {"password": _password(options)},
    )
    print(f'broker "{options.name}": {_wait(session, secret, seconds=options.wait)}')


def run_remove(session: Session, options: argparse.Namespace) -> None:
    """Remove an external broker, or a user of the server's own broker."""
    known = {f"{entry_type}/{name}": secret for entry_type, name, secret in _entries(session)}
    text = str(parse_name(options.name, ("mqttconnection",))._replace(kind=""))
    found = [key for key in known if text in {key, key.partition("/")[2]}]
    name = select("broker or user", options.name, known, matches=found)
    session.client.request("DELETE", f"{SECRETS}/{known[name]['metadata']['name']}")
    print(f"{name} removed")


def run_add_user(session: Session, options: argparse.Namespace) -> None:
    """Create a user of the server's own broker."""
    name = USER_PREFIX + options.name
    password = secrets.token_hex(16)
    values = {
        "password-hash": settings.hash_password(password, secrets.token_bytes(12)),
        "allow": ",".join(options.allow),
    }
    settings.parse_user(name, values)
    secret = _save(session, name, kind=USER_TYPE, values=values)
    print(password, flush=True)
    print(
        f'This is the password of user "{options.name}". It will not be shown '
        f"again.\n{urlsplit(session.client.config.server).hostname}: "
        f"{_wait(session, secret, seconds=options.wait)}, with TLS. To get the CA certificate, "
        "run: edgekube mqtt ca > ca.crt",
        file=sys.stderr,
    )


def run_list(session: Session, options: argparse.Namespace) -> None:
    """List the brokers and users."""
    items = []
    for entry_type, name, secret in _entries(session):
        allowed = settings.decode_data(secret.get("data", {})).get("allow", "")
        status, message = _state(session, secret)
        items.append(
            {"type": entry_type, "name": name, "commands": allowed, "status": status, "message": message}
        )
    print_records(options, items, empty="There are no MQTT brokers or users.")


def _entries(session: Session) -> list[tuple[str, str, Any]]:
    """Return the type, the name and the Secret of each broker and user."""
    types = (("broker", BROKER_PREFIX, BROKER_TYPE), ("user", USER_PREFIX, USER_TYPE))
    return [
        (entry_type, secret["metadata"]["name"].removeprefix(prefix), secret)
        for entry_type, prefix, kind in types
        for secret in session.get(SECRETS, fieldSelector=f"type={kind}")["items"]
    ]


def _password(options: argparse.Namespace) -> str:
    if file := options.password_file:
        return (sys.stdin.read() if file == "-" else Path(file).read_text()).rstrip("\r\n")
    if options.username and sys.stdin.isatty():
        return getpass.getpass(f"Password for {options.username}: ")
    return ""


def _save(session: Session, name: str, *, kind: str, values: Mapping[str, str]) -> Any:
    body = {"metadata": {"name": name}, "type": kind, "stringData": values}
    try:
        return session.client.send("POST", SECRETS, body)
    except AlreadyExists:
        secret = session.client.send("PUT", f"{SECRETS}/{name}", body)
        warn(f'secret "{name}" replaced. Its previous password and allowed commands no longer apply')
        return secret


def _state(session: Session, secret: Any) -> tuple[str, str]:
    """Return the reason and message of the Event that reports an MQTT connection's state.

    The reason is "Pending" if the server has not yet reported on this version of the connection's Secret.
    """
    with suppress(NotFound):
        event = session.get(f"{EVENTS}/{secret['metadata']['name']}")
        if event["involvedObject"].get("resourceVersion") == secret["metadata"]["resourceVersion"]:
            return event["reason"], event["message"]
    return "Pending", "the server has not tried to connect yet"


def _wait(session: Session, secret: Any, *, seconds: float) -> str:
    if not seconds:
        return "saved"
    saved = "The settings are saved, and the server keeps trying. To check, run: edgekube mqtt list"
    with Progress("Waiting for the server's MQTT connection"):
        for attempt in poll(seconds, interval=0.25, note=saved):
            with attempt:
                reason, message = _state(session, secret)
                if reason == "Connected":
                    return message
    raise UsageError(f"the server is not connected to the MQTT broker: {message}\n{saved}")


def run_ca(session: Session, _options: argparse.Namespace) -> None:
    """Print the CA certificate of the server's own broker."""
    found = session.get(f"/api/v1/namespaces/{NAMESPACE}/configmaps/{settings.AUTHORITY_CONFIG_MAP}")
    print(found["data"]["ca.crt"], end="")
