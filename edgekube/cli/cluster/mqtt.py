"""Implement `edgekube mqtt`, which configures how node status is published over MQTT.

The server can publish to an external MQTT broker. Dashboard clients such as Home Assistant can also log in to
the server's own broker. The settings of each external broker and each dashboard user are stored in a Secret.
"""

import argparse
import secrets
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from edgekube.api.errors import AlreadyExists, NotFound
from edgekube.cli.output import print_table
from edgekube.cli.parsing import UsageError, describe, duration
from edgekube.cli.progress import Progress
from edgekube.cli.session import Session, open_server_session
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


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube mqtt`."""
    describe(
        parser,
        """
        The server can publish the state of boards and workloads over MQTT. Use `connect` if you already
        have a broker, such as that of Home Assistant. Otherwise, use `add-user`, and connect your dashboard
        to the server's own broker.
        """,
        examples="""
        # Publish to an existing broker
        edgekube mqtt connect mqtt://192.168.1.5 --username edgekube

        # Let Node-RED log in to the server's own broker
        edgekube mqtt add-user node-red
        """,
    )


def add_connect(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube mqtt connect` and add its arguments."""
    describe(
        parser,
        """
        The server connects to the broker, and reconnects by itself after a failure. Running the command
        again with the same `--name` replaces all settings of that connection.
        """,
        examples="""
        # Publish to a broker, and prompt for the password
        edgekube mqtt connect mqtt://192.168.1.5 --username edgekube

        # Use TLS, and let the broker's clients reboot nodes
        edgekube mqtt connect mqtts://broker.example.com --ca-file ca.crt --allow reboot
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


def add_disconnect(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube mqtt disconnect` and add its arguments."""
    describe(
        parser,
        """
        The server closes the connection and deletes its settings, including the password.
        """,
        examples="""
        # Remove the default connection
        edgekube mqtt disconnect

        # Remove the connection named barn
        edgekube mqtt disconnect barn
        """,
    )
    parser.add_argument("target", nargs="?", metavar="NAME", help="the name of the connection")
    parser.add_argument(
        "--name", default=DEFAULT_NAME, help="the name of the connection, if you omit the argument"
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


def add_remove_user(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube mqtt remove-user` and add its arguments."""
    describe(
        parser,
        """
        The user's password stops working. After you remove the last user, the server closes the broker's
        port.
        """,
        examples="""
        # Remove a user
        edgekube mqtt remove-user node-red
        """,
    )
    parser.add_argument("name", help="the name of the user")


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
    parser.add_argument(
        "--wait",
        type=duration,
        default="15s",
        metavar="DURATION",
        help="how long to wait for the server's MQTT connection, or 0 to return immediately",
    )


def run_connect(options: argparse.Namespace) -> int:
    """Make the server publish to an external broker."""
    with open_server_session(options) as session:
        _connect(session, options)
    return 0


def run_disconnect(options: argparse.Namespace) -> int:
    """Remove an external broker."""
    with open_server_session(options) as session:
        _remove(session, options.target or options.name, entry_type="broker", prefix=BROKER_PREFIX)
    return 0


def run_add_user(options: argparse.Namespace) -> int:
    """Create a user of the server's own broker."""
    with open_server_session(options) as session:
        _add_user(session, options)
    return 0


def run_remove_user(options: argparse.Namespace) -> int:
    """Remove a user of the server's own broker."""
    with open_server_session(options) as session:
        _remove(session, options.name, entry_type="user", prefix=USER_PREFIX)
    return 0


def run_list(options: argparse.Namespace) -> int:
    """List the brokers and users."""
    with open_server_session(options) as session:
        _list(session)
    return 0


def _connect(session: Session, options: argparse.Namespace) -> None:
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


def _password(options: argparse.Namespace) -> str:
    import getpass  # noqa: PLC0415 - only needed here

    if options.password_file:
        return (
            sys.stdin.read() if options.password_file == "-" else Path(options.password_file).read_text()  # noqa: S105 - a file
        ).rstrip("\r\n")
    return (
        getpass.getpass(f"Password for {options.username}: ")
        if options.username and sys.stdin.isatty()
        else ""
    )


def _add_user(session: Session, options: argparse.Namespace) -> None:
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


def _save(session: Session, name: str, *, kind: str, values: Mapping[str, str]) -> Any:
    body = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name},
        "type": kind,
        "stringData": values,
    }
    try:
        return session.client.send("POST", SECRETS, body)
    except AlreadyExists:
        secret = session.client.send("PUT", f"{SECRETS}/{name}", body)
        print(
            f'Warning: secret "{name}" replaced. Its previous password and allowed commands no longer apply',
            file=sys.stderr,
        )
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
    deadline = time.monotonic() + seconds
    with Progress("Waiting for the server's MQTT connection"):
        while (state := _state(session, secret))[0] != "Connected":
            if time.monotonic() > deadline:
                raise UsageError(
                    f"the server is not connected to the MQTT broker: {state[1]}\n"
                    "The settings are saved, and the "
                    "server keeps trying. To check, run: edgekube mqtt list"
                )
            time.sleep(0.25)
    return state[1]


def _remove(session: Session, name: str, *, entry_type: str, prefix: str) -> None:
    try:
        session.client.request("DELETE", f"{SECRETS}/{prefix}{name}")
    except NotFound as error:
        raise UsageError(
            f'there is no {entry_type} "{name}". To see the names, run: edgekube mqtt list'
        ) from error
    print(f'{entry_type} "{name}" removed')


def _list(session: Session) -> None:
    rows = [
        [
            entry_type,
            each["metadata"]["name"].removeprefix(prefix),
            settings.decode_data(each.get("data", {})).get("allow") or "<none>",
            *_state(session, each),
        ]
        for entry_type, prefix, kind in (
            ("broker", BROKER_PREFIX, BROKER_TYPE),
            ("user", USER_PREFIX, USER_TYPE),
        )
        for each in session.get(SECRETS, fieldSelector=f"type={kind}")["items"]
    ]
    print_table(["TYPE", "NAME", "COMMANDS", "STATUS", "MESSAGE"], rows)


def run_ca(options: argparse.Namespace) -> int:
    """Print the CA certificate of the server's own broker."""
    with open_server_session(options) as session:
        found = session.get(f"/api/v1/namespaces/{NAMESPACE}/configmaps/{settings.AUTHORITY_CONFIG_MAP}")
    print(found["data"]["ca.crt"], end="")
    return 0
