"""Implement `edgekube dashboard`, which opens the cluster's web dashboard.

The dashboard is served on this computer. With `--phone`, the command prints the URL of the dashboard on the
server instead. A user who may not view the whole cluster gets the page of the kubeconfig's namespace.
"""

import argparse
import os
import socket
import sys
from urllib.parse import urlsplit

from edgekube.cli.hints import ssh_tunnel_advice
from edgekube.cli.names import require_namespace
from edgekube.cli.parsing import UsageError, add_all_namespaces, add_namespace, describe
from edgekube.cli.session import Session
from edgekube.config.paths import CLUSTER_NAME_PATH, DASHBOARD_LINK_PATH
from edgekube.lib.net.hosts import is_loopback, url_host

PORT = 8446


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The command serves the page on this computer until you press Ctrl-C, and opens it in your browser.
        The page uses the permissions of your kubeconfig.
        """,
        examples="""
        # Open the dashboard
        edgekube dashboard

        # Print a link and a QR code for a phone
        edgekube dashboard --phone
        """,
    )
    add_namespace(parser, "show only this namespace (default: the whole cluster, if you may view it)")
    add_all_namespaces(parser)
    parser.add_argument(
        "--port",
        type=int,
        help=f"the port to listen on at 127.0.0.1 (default: {PORT}, or any free port if that one is in use)",
    )
    parser.add_argument(
        "--no-browser", action="store_true", help="print the dashboard's URL without opening a browser"
    )
    parser.add_argument(
        "--title",
        default="",
        metavar="TEXT",
        help="the title of the page. It has no effect with `--phone` (default: the cluster's name)",
    )
    parser.add_argument(
        "--phone",
        action="store_true",
        help=(
            "print a link to the dashboard that the server hosts. It works on a phone or any "
            "other device that can reach the server"
        ),
    )


def run(session: Session, options: argparse.Namespace) -> None:
    """Serve the web dashboard locally until interrupted, or print its URL on the server."""
    # This also tests the connection, so that a kubeconfig error appears here and not in the browser.
    is_whole_cluster = not options.namespace and session.is_allowed(
        verb="list", group="edgekube.io", resource="boards"
    )
    namespace = "" if is_whole_cluster else session.namespace
    if namespace:
        require_namespace(session, namespace)
    if options.phone:
        _print_link(session, namespace)
        return
    if namespace and not session.is_allowed(verb="list", resource="pods", namespace=namespace):
        raise UsageError(
            f"you do not have permission to list the pods in the namespace {namespace}. Select a "
            "namespace that you may view with --namespace, or ask an administrator for access"
        )
    title = options.title or session.get(CLUSTER_NAME_PATH)["name"]
    session.client.close()
    _serve(session, options, namespace=namespace, title=title)


def _fragment(code: str, namespace: str) -> str:
    """Return the end of a sign-in link. With a namespace, the page shows only that namespace."""
    return f"#code={code}&namespace={namespace}" if namespace else f"#code={code}"


def _print_link(session: Session, namespace: str) -> None:
    link = session.client.send("POST", DASHBOARD_LINK_PATH, {"namespace": namespace})
    host = urlsplit(session.client.config.server).hostname or ""
    host = link["address"] if is_loopback(host) else host
    url = f"https://{url_host(host)}:{link['port']}/{_fragment(link['code'], namespace)}"
    if is_loopback(host):
        print(
            "This link works only on this computer, because the server has only a loopback address. If "
            "the cluster runs with --sandbox, restart it with `--publish-address ADDRESS`, "
            "where ADDRESS is this computer's LAN address.",
            file=sys.stderr,
        )
    elif sys.stdout.isatty():
        import segno  # noqa: PLC0415 - needed only for the QR code

        segno.make(url, error="L").terminal(compact=True, border=2)
    print(url, flush=True)
    print(
        "Open the link within 10 minutes. It signs in one browser as you for 12 hours.\nThe "
        "browser will warn about the server's certificate. Check that its SHA-256 fingerprint "
        f"is\n{link['fingerprint']}",
        file=sys.stderr,
    )


def _serve(session: Session, options: argparse.Namespace, *, namespace: str, title: str) -> None:
    import asyncio  # noqa: PLC0415 - not needed for help and completion
    import threading  # noqa: PLC0415
    import webbrowser  # noqa: PLC0415

    from edgekube.server.dashboards.web import local_server as laptop  # noqa: PLC0415

    config = session.client.config
    is_first = True
    has_screen = sys.platform != "linux" or any(
        map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER"))
    )

    def show(code: str) -> None:
        nonlocal is_first
        url = f"http://127.0.0.1:{sock.getsockname()[1]}/{_fragment(code, namespace)}"
        print(
            f"Open {url}" if is_first else f"A browser signed in. To sign in another browser, open {url}",
            flush=True,
        )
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

    facts = {"title": title, "server": config.server}
    with _listen(options.port) as sock:
        asyncio.run(laptop.serve(config, sock, facts=facts, show=show))


def _listen(port: int | None) -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", PORT if port is None else port))
    except (OSError, OverflowError) as error:
        if port is None:
            return _listen(0)
        raise UsageError(
            f"cannot serve the dashboard on --port {port}: {getattr(error, 'strerror', error)}"
        ) from error
