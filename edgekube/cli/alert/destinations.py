"""Add, list, remove and test the destinations of alerts. No output contains a URL, which is a credential."""

import argparse
import getpass
import re
import secrets
import sys

from edgekube.api.edge.problems import ALERT_SECRET_TYPE, CLUSTER_NAMESPACE
from edgekube.cli.alert.silence import read_silences
from edgekube.cli.names import parse_name, select
from edgekube.cli.output import add_output, print_data, print_records
from edgekube.cli.parsing import UsageError, add_all_namespaces, describe
from edgekube.cli.progress import Progress, poll
from edgekube.cli.session import Session
from edgekube.server.alerts.settings import NAME_PREFIX, Destination, parse_destination

SECRETS = f"/api/v1/namespaces/{CLUSTER_NAMESPACE}/secrets"
TEST_SECONDS = 180.0
POLL_SECONDS = 0.25
SERVICES = {r"(https?://)?ntfy": "ntfy", r"mailto": "email", r"tgram": "telegram", r"http|json": "webhook"}
"""The names of services, by the start of their URLs. Any other service is named after its scheme."""
NO_DESTINATIONS = "No alerts are set up. To add a destination, run: edgekube alert add URL"


def add_add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube alert add` and add its arguments."""
    describe(
        parser,
        """
        The server sends a test message, and the destination is kept only if that succeeds. The URL is that
        of an ntfy topic or a webhook, or any URL that Apprise supports. It is stored in a Secret.
        """,
        examples="""
        # Send alerts to ntfy
        edgekube alert add https://ntfy.sh/TOPIC

        # Send alerts by email
        edgekube alert add 'mailtos://USER:PASSWORD@example.com?smtp=smtp.example.com'

        # Send alerts to Telegram
        edgekube alert add tgram://BOT_TOKEN/CHAT_ID

        # Prompt for the URL, so that it stays out of the shell's history
        edgekube alert add --name office
        """,
    )
    parser.add_argument("url", nargs="?", help="the destination (default: read it from standard input)")
    parser.add_argument("--name", help="a name for the destination (default: the name of its service)")
    parser.add_argument(
        "--heartbeat",
        action="store_true",
        help="call the URL every minute while the server works, for Healthchecks or Uptime Kuma",
    )


def add_list(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube alert list` and add its arguments."""
    describe(
        parser,
        "The table shows the result of the last attempt to reach each destination. It omits the URLs.",
        examples="""
        # List the destinations
        edgekube alert list
        """,
    )
    add_all_namespaces(parser)
    add_output(parser)


def add_remove(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube alert remove` and add its arguments."""
    describe(
        parser,
        "The server deletes the URL, and discards the alerts that it could not deliver there.",
        examples="""
        # Stop the alerts by email
        edgekube alert remove email
        """,
    )
    parser.add_argument("name", help="the name of the destination")


def add_test(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube alert test` and add its arguments."""
    describe(
        parser,
        "The server sends the test like a real alert. The command fails unless each service accepts it.",
        examples="""
        # Test all destinations
        edgekube alert test
        """,
    )
    parser.add_argument("name", nargs="?", help="the name of a destination (default: all)")


def run_add(session: Session, options: argparse.Namespace) -> int:
    """Add a destination, and remove it again unless its test succeeds."""
    url = (options.url or (getpass.getpass("URL: ") if sys.stdin.isatty() else sys.stdin.read())).strip()
    if not re.fullmatch(r"https?://\S+" if options.heartbeat else r"[a-z0-9]+://\S+", url):
        raise UsageError("the URL must start with a scheme such as https://, and must not contain spaces")
    name = options.name or _service(url, is_heartbeat=options.heartbeat)
    if existing := _destinations(session).get(name):
        if (existing.url, existing.is_heartbeat) == (url, options.heartbeat):
            return _test(session, name)
        raise UsageError(
            f'alert "{name}" already exists. Choose another --name, or run: edgekube alert remove {name}'
        )
    secret = {
        "metadata": {"name": NAME_PREFIX + name},
        "type": ALERT_SECRET_TYPE,
        "stringData": {
            "heartbeat-url" if options.heartbeat else "url": url,
            "test": secrets.token_hex(8),
        },
    }
    session.client.send("POST", SECRETS, secret)
    error = "the test was interrupted"
    try:
        error = _wait_for_test(session, name)
    finally:
        if error:
            session.client.request("DELETE", _path(name))
    if error:
        raise UsageError(f'alert "{name}" was not added: {error}')
    print(f'alert "{name}" added. The service has accepted a test.')
    return 0


def run_list(session: Session, options: argparse.Namespace) -> None:
    """List the destinations and the silences."""
    items = [
        {
            "name": each.name,
            "service": _service(each.url, is_heartbeat=each.is_heartbeat),
            "status": {None: "Pending", "": "Working"}.get(each.status.error, "Failed"),
            "message": each.status.error or "",
        }
        for each in _destinations(session).values()
    ]
    silences = [{"silence": key, "until": end or None} for key, end in read_silences(session).items()]
    if not print_data(options, {"items": items, "silences": silences}):
        print_records(options, items, empty=NO_DESTINATIONS)
        if silences:
            print()
            print_records(options, silences, empty="")


def run_remove(session: Session, options: argparse.Namespace) -> None:
    """Remove a destination."""
    name = _select(session, options.name)
    session.client.request("DELETE", _path(name))
    print(f'alert "{name}" removed')


def run_test(session: Session, options: argparse.Namespace) -> int:
    """Test one destination or all of them."""
    # Heartbeats come last, because they are paused until a message has been delivered again.
    ordered = sorted(_destinations(session).values(), key=lambda each: each.is_heartbeat)
    names = [_select(session, options.name)] if options.name else [each.name for each in ordered]
    if not names:
        raise UsageError(NO_DESTINATIONS)
    return max(_test(session, name) for name in names)


def _destinations(session: Session) -> dict[str, Destination]:
    items = session.get(SECRETS, fieldSelector=f"type={ALERT_SECRET_TYPE}")["items"]
    parsed = (parse_destination(each["metadata"]["name"], each.get("data", {})) for each in items)
    return {each.name: each for each in parsed}


def _select(session: Session, text: str) -> str:
    return select("alert", parse_name(text, ("alert",)).name, _destinations(session))


def _path(name: str) -> str:
    return f"{SECRETS}/{NAME_PREFIX}{name}"


def _service(url: str, *, is_heartbeat: bool) -> str:
    if is_heartbeat:
        return "heartbeat"
    scheme = re.match(r"\w+(?=://)", url)
    known = (name for start, name in SERVICES.items() if re.match(start, url))
    return next(known, scheme[0] if scheme else "unknown")


def _test(session: Session, name: str) -> int:
    """Request a test, print its result, and return the exit code."""
    patch = {"stringData": {"test": secrets.token_hex(8)}}
    session.patch(_path(name), patch)
    error = _wait_for_test(session, name)
    print(f'alert "{name}" failed: {error}' if error else f'alert "{name}" works')
    return 1 if error else 0


def _wait_for_test(session: Session, name: str) -> str:
    """Return the error of the requested test, or "" if it has succeeded."""
    with Progress(f"Waiting for the server to test {name}"):
        for attempt in poll(TEST_SECONDS, interval=POLL_SECONDS):
            with attempt:
                destination = parse_destination(name, session.get(_path(name))["data"])
                if destination.status.test == destination.test:
                    return destination.status.error or ""
    return "the server has not reported a result. To find the cause, run: edgekube status"
