"""Define the options of `edgekube node prepare` that configure an SD card's first boot.

All options are validated before any card is written.
"""

import argparse
import os
import re
import sys
from pathlib import Path

from edgekube.cli.parsing import UsageError, argument_type, arguments_of
from edgekube.cli.progress import Progress
from edgekube.config.values import agent_server_url, node_name
from edgekube.config.websocket import is_websocket_url
from edgekube.install import bundle, signatures
from edgekube.install.firmware.card import CardSettings
from edgekube.install.firmware.wifi import Wifi
from edgekube.lib.filesystem.files import read_user_text

PUBLIC_KEY = re.compile(r"(ssh|ecdsa|sk)-\S+ AAAA[A-Za-z0-9+/=]+( .*)?")
SERVER = re.compile(r"auto|https://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?/?")


def add(parser: argparse.ArgumentParser) -> None:
    """Add the options that configure an SD card's first boot to `parser`."""
    group = parser.add_argument_group("First boot of an SD card")
    group.add_argument(
        "--name",
        nargs="+",
        type=argument_type(_names),
        action="extend",
        help=(
            "the host name and node name. Pass several names, or a range such as `pi-{01..10}`, to "
            "prepare several SD cards in a row (default: the name on the card)"
        ),
    )
    group.add_argument(
        "--role",
        choices=["agent", "server", "both"],
        help=(
            "the role to install at the first boot (default: agent if --token-file or "
            "--insecure-join is given, otherwise edgekube is not installed)"
        ),
    )
    group.add_argument(
        "--server",
        metavar="URL",
        help=(
            "the server to join, as https://HOST:6443 or wss://HOST[/PATH] (default: the agent searches "
            "the LAN for the cluster that issued its join token)"
        ),
    )
    group.add_argument(
        "--proxy-file",
        type=Path,
        metavar="FILE",
        help=(
            "a file with the URL of the HTTP proxy through which the board reaches a wss:// server, as "
            "http://[USER:PASSWORD@]HOST:PORT (default: none)"
        ),
    )
    group.add_argument(
        "--token-file",
        type=Path,
        metavar="FILE",
        help=(
            "a file with the join token that `edgekube token add` prints. To approve each board "
            "manually, use the output of `edgekube token ca-hash` instead, which is a token without a "
            "secret (default: none)"
        ),
    )
    group.add_argument(
        "--insecure-join",
        action="store_true",
        default=None,
        help=(
            "join by manual approval, without a token. The board trusts any server that "
            "responds, which gives that server root access to the board"
        ),
    )
    group.add_argument(
        "--bundle",
        type=Path,
        metavar="DIR",
        help=(
            "the offline installation bundle, a directory created by `edgekube admin bundle`. If "
            "$EDGEKUBE_KEYRING names a file with public keys, one of them must have signed it, and the "
            "board trusts them for upgrades (default: $EDGEKUBE_BUNDLE)"
        ),
    )
    group.add_argument(
        "--arch",
        choices=["arm64", "armhf", "amd64"],
        help=(
            "the CPU architecture of the operating system on the SD card (default: detected from "
            "its kernel files)"
        ),
    )
    group.add_argument(
        "--ssh-key",
        action="append",
        metavar="FILE",
        help="an SSH public key to authorize, or a file of such keys (default: none)",
    )
    group.add_argument(
        "--wifi", metavar="SSID", help="the name of a WPA2 or open Wi-Fi network to join (default: none)"
    )
    group.add_argument(
        "--wifi-country",
        metavar="CODE",
        help="the country in which the board is used, such as DE or US (default: none)",
    )
    group.add_argument(
        "--wifi-password-file",
        type=Path,
        metavar="FILE",
        help=(
            "a file that contains the Wi-Fi password, or is empty for an open network (default: "
            "prompt for the password)"
        ),
    )


def flags_used(options: argparse.Namespace) -> list[str]:
    """Return the flags for an SD card's first boot that appear on the command line."""
    parser = argparse.ArgumentParser(add_help=False)
    add(parser)
    given = (each for each in arguments_of(parser) if getattr(options, each.dest) is not None)
    return [each.option_strings[0] for each in given]


def node_names(options: argparse.Namespace) -> list[str]:
    """Return the node name for each SD card.

    Raises:
        UsageError: A name appears twice.
    """
    names = [name for each in options.name or () for name in each]
    if len(set(names)) < len(names):
        raise UsageError("--name: each board needs a unique name")
    return names


def card_settings(options: argparse.Namespace) -> CardSettings:
    """Validate the options and return the settings that all SD cards share.

    Raises:
        UsageError: An option is invalid.
        ProvisionError: The offline installation bundle or the Wi-Fi settings are invalid.
        OSError: A file cannot be read.
    """
    if options.server and not SERVER.fullmatch(options.server):
        _check_websocket_url(options)
    if re.match(r"\w+://(127\.|localhost\b|\[::1\])", options.server or ""):
        raise UsageError(
            f"--server {options.server}: a loopback address would point to the board itself. Use "
            "the server's network address"
        )
    folder = options.bundle or os.environ.get("EDGEKUBE_BUNDLE")
    keyring = signatures.default_keyring()
    verified = None
    if folder:
        with Progress("Verifying the bundle"):
            verified = bundle.verify(Path(folder), keyring)
    return CardSettings(
        role=_role(options),
        server=options.server or "",
        proxy=_proxy(options) if options.proxy_file else "",
        token=_token(options.token_file) if options.token_file else "",
        insecure_join=bool(options.insecure_join),
        ssh_keys=tuple(key for each in options.ssh_key or () for key in _public_keys(each)),
        wifi=_wifi(options),
        bundle=verified,
        keyring=keyring.read_bytes() if keyring else b"",
        architecture=options.arch or "",
        features=options.features,
        skip=options.skip,
    )


def _check_websocket_url(options: argparse.Namespace) -> None:
    if not is_websocket_url(options.server):
        raise UsageError(
            f"--server {options.server}: the URL must have the form https://HOST:6443 or wss://HOST"
        )
    if options.role in {"server", "both"}:
        raise UsageError(f"--role {options.role}: only an agent can join through a wss:// URL")
    try:
        agent_server_url(options.server)
    except ValueError as error:
        raise UsageError(f"--server {options.server}: {error}") from error


def _proxy(options: argparse.Namespace) -> str:
    from edgekube.host.runtime.registry.http_proxy import ProxySettings  # noqa: PLC0415 - slow to import

    if not is_websocket_url(options.server):
        raise UsageError("--proxy-file needs --server wss://HOST")
    url = read_user_text(options.proxy_file).strip()
    if not re.fullmatch(r"https?://\S+", url):
        raise UsageError("--proxy-file: the file must contain one URL, such as http://proxy.example.com:3128")
    try:
        ProxySettings.from_environment({"HTTPS_PROXY": url})
    except ValueError as error:
        raise UsageError(f"--proxy-file: {error}") from error
    return url


def _names(text: str) -> list[str]:
    """Parse a `--name` argument, expanding a range like `pi-{01..10}` if the shell did not."""
    match = re.fullmatch(r"(.*)\{(\d{1,4})\.\.(\d{1,4})\}(.*)", text)
    if not match:
        return [node_name(text or " ")]
    prefix, first, last, suffix = match.groups()
    if int(first) > int(last):
        raise argparse.ArgumentTypeError(f"{text!r}: the range must start with the lower number")
    return [
        node_name(f"{prefix}{number:0{len(first)}}{suffix}") for number in range(int(first), int(last) + 1)
    ]


def _role(options: argparse.Namespace) -> str:
    """Return the role to install on the SD card: "server", "agent", "both", or "" for none.

    Raises:
        UsageError: The board could not join a cluster with these options.
    """
    if options.role in {"server", "both"}:
        if options.insecure_join or bool(options.server) != bool(options.token_file):
            raise UsageError(
                f"--role {options.role}: pass both --server and --token-file to join a cluster, "
                "or neither to create a new one. A server cannot use --insecure-join"
            )
        return str(options.role)
    if options.token_file or options.insecure_join:
        return "agent"
    if options.role or options.server:
        from edgekube.config.joining.trust import TOKEN_REQUIRED  # noqa: PLC0415 - slow to import

        raise UsageError(TOKEN_REQUIRED)
    return ""


def _token(file: Path) -> str:
    from edgekube.config.joining.join_tokens import JoinToken  # noqa: PLC0415 - slow to import

    return str(JoinToken.read(file))


def _public_keys(source: str) -> list[str]:
    text = source if PUBLIC_KEY.fullmatch(source) else read_user_text(Path(source).expanduser())
    keys = [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]
    if not keys or not all(map(PUBLIC_KEY.fullmatch, keys)):
        raise UsageError(
            f"--ssh-key {source}: this is not an SSH public key. Pass the file that ends in .pub"
        )
    return keys


def _wifi(options: argparse.Namespace) -> Wifi | None:
    if options.wifi is None:
        if options.wifi_country or options.wifi_password_file:
            raise UsageError("--wifi-country and --wifi-password-file need --wifi SSID")
        return None
    if options.wifi_password_file:
        password = read_user_text(options.wifi_password_file).rstrip("\r\n")
    elif sys.stdin.isatty():
        import getpass  # noqa: PLC0415 - loads terminal modules

        password = getpass.getpass(f"Wi-Fi password for {options.wifi}: ")
    else:
        raise UsageError(
            "--wifi: cannot prompt for the password without a terminal. Pass --wifi-password-file FILE"
        )
    return Wifi.of(options.wifi, country=options.wifi_country or "", password=password)
