"""`edgekube dashboard`: the web page, on this computer or for a phone."""

import argparse
import os
import socket
import sys
from urllib.parse import urlsplit

from edgekube.cli.hints import ssh_tunnel_advice
from edgekube.cli.parsing import UsageError
from edgekube.cli.session import Session, open_server_session
from edgekube.config.paths import DASHBOARD_LINK_PATH
from edgekube.lib.net.hosts import is_loopback

PORT = 8446


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options."""
    parser.add_argument("--port", type=int, help=f"on 127.0.0.1; default: {PORT}, or any that is free")
    parser.add_argument("--no-browser", action="store_true", help="only print the link")
    parser.add_argument("--title", default="", metavar="TEXT", help="of the page; default: the server's name")
    parser.add_argument(
        "--phone",
        action="store_true",
        help="print a link to the page on the server instead, for any device that reaches it",
    )


def run(options: argparse.Namespace) -> int:
    """Serve the page until interrupted, or print a link to the server's."""
    with open_server_session(options) as session:
        if options.phone:
            _print_link(session)
            return 0
        # What is wrong with the kubeconfig is better said here than in a browser.
        session.get("/apis/edgekube.io/v1")
    _serve(session, options)
    return 0


def _print_link(session: Session) -> None:
    link = session.client.send("POST", DASHBOARD_LINK_PATH, {})
    host = urlsplit(session.client.config.server).hostname or ""
    host = link["address"] if is_loopback(host) else host
    url = f"https://{f'[{host}]' if ':' in host else host}:{link['port']}/#code={link['code']}"
    if is_loopback(host):
        print(
            "This link works only on this computer, because the server has no other address. If the cluster "
            "runs in a sandbox, restart it with `--publish-address ADDRESS`, using this computer's LAN address.",
            file=sys.stderr,
        )
    elif sys.stdout.isatty():
        import segno  # noqa: PLC0415 - only here

        segno.make(url, error="L").terminal(compact=True, border=2)
    print(url, flush=True)
    print(
        "Open it within 10 minutes. It signs one browser in as you, for 12 hours.\n"
        f"The browser will not know the server's certificate. Its SHA-256 fingerprint is\n{link['fingerprint']}",
        file=sys.stderr,
    )


def _serve(session: Session, options: argparse.Namespace) -> None:
    import asyncio  # noqa: PLC0415 - help and completion need none of these
    import threading  # noqa: PLC0415
    import webbrowser  # noqa: PLC0415

    from edgekube.dashboards.web import laptop  # noqa: PLC0415

    config = session.client.config
    is_first = True
    has_screen = sys.platform != "linux" or any(
        map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER"))
    )

    def show(code: str) -> None:
        nonlocal is_first
        url = f"http://127.0.0.1:{sock.getsockname()[1]}/#code={code}"
        print(f"Open {url}" if is_first else f"A browser signed in. For another: {url}", flush=True)
        if is_first:
            if advice := ssh_tunnel_advice("127.0.0.1", sock.getsockname()[1]):
                print(advice, file=sys.stderr)
            print(
                "Press Ctrl-C to stop. For a phone or another computer, run: edgekube dashboard --phone",
                file=sys.stderr,
            )
            if has_screen and not options.no_browser:
                threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()
        is_first = False

    facts = {"title": options.title or urlsplit(config.server).hostname or "", "server": config.server}
    with _listen(options.port) as sock:
        asyncio.run(laptop.serve(config, sock, facts=facts, show=show))


def _listen(port: int | None) -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", PORT if port is None else port))
    except (OSError, OverflowError) as error:
        if port is None:
            return _listen(0)
        raise UsageError(f"--port {port}: {getattr(error, 'strerror', error)}") from error
