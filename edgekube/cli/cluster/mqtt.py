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
from edgekube.cli.parsing import UsageError, duration
from edgekube.cli.session import Session, open_server_session
from edgekube.dashboards.mqtt import settings
from edgekube.dashboards.mqtt.settings import BROKER_PREFIX, BROKER_TYPE, NAMESPACE, USER_PREFIX, USER_TYPE

SECRETS, EVENTS = (f"/api/v1/namespaces/{NAMESPACE}/{plural}" for plural in ("secrets", "events"))
DEFAULT_NAME = "default"


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    option = parser.add_argument
    option(
        "action",
        choices=tuple(ACTIONS),
        help=(
            "'connect URL' publishes to your own broker, such as Home Assistant's. 'add-user NAME' "
            "creates a login for the server's broker and prints its password. 'disconnect' and "
            "'remove-user' undo these. 'list' shows the brokers and users. 'ca' prints the CA "
            "certificate of the server's broker"
        ),
    )
    option(
        "target",
        nargs="?",
        default="",
        metavar="URL|NAME",
        help="the URL of an MQTT broker or the name of a user, depending on the action",
    )
    option(
        "--allow",
        action="append",
        default=[],
        metavar="COMMAND",
        help=(
            "allow MQTT clients to send this command: cordon, reboot, restart, or a single "
            "topic such as node/NAME/reboot or deployment/NAMESPACE.NAME/restart (default: none)"
        ),
    )
    option(
        "--name",
        default=DEFAULT_NAME,
        help="with connect: a name that identifies the MQTT broker, if you connect to several brokers",
    )
    option("--username", default="", metavar="NAME", help="with connect: the user name for the broker")
    option(
        "--password-file",
        metavar="FILE",
        help=(
            "with connect: a file that contains the password, or - for standard input (default: "
            "prompt for the password)"
        ),
    )
    option(
        "--ca-file",
        type=Path,
        metavar="FILE",
        help="with connect: the CA certificate of an mqtts:// broker (default: the system's CAs)",
    )
    option(
        "--discovery-prefix",
        default=settings.DISCOVERY_PREFIX,
        metavar="TOPIC",
        help="with connect: Home Assistant's discovery prefix, or '' to disable discovery",
    )
    option(
        "--wait",
        type=duration,
        default="15s",
        metavar="DURATION",
        help="how long to wait for the server's MQTT connection, or 0 to return immediately",
    )


def run(options: argparse.Namespace) -> int:
    """Run the selected action of `edgekube mqtt`, such as `connect` or `add-user`."""
    if options.action.endswith("-user") and not options.target:
        raise UsageError(f"specify the user: edgekube mqtt {options.action} NAME")
    with open_server_session(options) as session:
        ACTIONS[options.action](session, options)
    return 0


def _connect(session: Session, options: argparse.Namespace) -> None:
    values = {
        "url": options.target,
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
    name = USER_PREFIX + options.target
    password = secrets.token_hex(16)
    values = {
        "password-hash": settings.hash_password(password, secrets.token_bytes(12)),
        "allow": ",".join(options.allow),
    }
    settings.parse_user(name, values)
    secret = _save(session, name, kind=USER_TYPE, values=values)
    print(password, flush=True)
    print(
        f'This is the password of user "{options.target}". It will not be shown '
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
    while (state := _state(session, secret))[0] != "Connected":
        if time.monotonic() > deadline:
            raise UsageError(
                f"the server is not connected to the MQTT broker: {state[1]}\n"
                "The settings are saved, and the "
                "server keeps trying. To check, run: edgekube mqtt list"
            )
        time.sleep(0.25)
    return state[1]


def _remove(session: Session, options: argparse.Namespace) -> None:
    entry_type, prefix = (
        ("user", USER_PREFIX) if options.action == "remove-user" else ("broker", BROKER_PREFIX)
    )
    name = options.target or options.name
    try:
        session.client.request("DELETE", f"{SECRETS}/{prefix}{name}")
    except NotFound as error:
        raise UsageError(
            f'there is no {entry_type} "{name}". To see the names, run: edgekube mqtt list'
        ) from error
    print(f'{entry_type} "{name}" removed')


def _list(session: Session, _options: argparse.Namespace) -> None:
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


def _print_authority(session: Session, _options: argparse.Namespace) -> None:
    found = session.get(f"/api/v1/namespaces/{NAMESPACE}/configmaps/{settings.AUTHORITY_CONFIG_MAP}")
    print(found["data"]["ca.crt"], end="")


ACTIONS = {
    "connect": _connect,
    "disconnect": _remove,
    "add-user": _add_user,
    "remove-user": _remove,
    "list": _list,
    "ca": _print_authority,
}
