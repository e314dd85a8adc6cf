"""The options of `edgekube board prepare` that describe a card's first boot. All are checked before a card is written."""

import argparse
import os
import re
import sys
from pathlib import Path

from edgekube.cli.parsing import UsageError, node_name
from edgekube.lib.filesystem.files import read_user_text
from edgekube.provision import bundle
from edgekube.provision.firmware.card import CardSettings
from edgekube.provision.firmware.wifi import Wifi

FLAGS = (
    "name",
    "role",
    "server",
    "token_file",
    "insecure_join",
    "bundle",
    "arch",
    "ssh_key",
    "wifi",
    "wifi_country",
    "wifi_password_file",
)
PUBLIC_KEY = re.compile(r"(ssh|ecdsa|sk)-\S+ AAAA[A-Za-z0-9+/=]+( .*)?")
SERVER = re.compile(r"auto|https://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?/?")


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options."""
    group = parser.add_argument_group("first boot of a card")
    group.add_argument(
        "--name",
        nargs="+",
        type=_names,
        action="extend",
        help="of the host and the node; several, or pi-{01..10}, for one card after the other",
    )
    group.add_argument(
        "--role",
        choices=["agent", "server", "both"],
        help="what to run (default: agent with --token-file or --insecure-join, otherwise nothing)",
    )
    group.add_argument(
        "--server",
        metavar="URL",
        help="the server to join, as https://HOST:6443 (default: an agent searches the LAN for its token's cluster)",
    )
    group.add_argument(
        "--token-file",
        type=Path,
        metavar="FILE",
        help="a file that contains the output of `edgekube token create` or `edgekube token ca-hash`",
    )
    group.add_argument(
        "--insecure-join",
        action="store_true",
        default=None,
        help="join without a token, by approval. Whichever server answers gets root on the board",
    )
    group.add_argument(
        "--bundle", type=Path, metavar="DIR", help="from edgekube bundle; default: $EDGEKUBE_BUNDLE"
    )
    group.add_argument(
        "--arch", choices=["arm64", "armhf", "amd64"], help="of the card's system; default: by its kernels"
    )
    group.add_argument(
        "--ssh-key", action="append", metavar="FILE", help="a public key, or a file of them; may be repeated"
    )
    group.add_argument("--wifi", metavar="SSID", help="a WPA2 or open network to join")
    group.add_argument("--wifi-country", metavar="CODE", help="where the board is, such as DE or US")
    group.add_argument(
        "--wifi-password-file", type=Path, metavar="FILE", help="default: ask; empty for an open network"
    )


def given(options: argparse.Namespace) -> list[str]:
    """Return those of the options that are on the command line."""
    return [f"--{name.replace('_', '-')}" for name in FLAGS if getattr(options, name) is not None]


def names_of(options: argparse.Namespace) -> list[str]:
    """Return a name for each card; raises UsageError."""
    names = [name for each in options.name or () for name in each]
    if len(set(names)) < len(names):
        raise UsageError("--name: each board needs a name of its own")
    return names


def settings_of(options: argparse.Namespace) -> CardSettings:
    """Return what all cards get; raises UsageError, ProvisionError, OSError."""
    if options.server and not SERVER.fullmatch(options.server):
        raise UsageError(f"--server {options.server}: write it as https://HOST:6443")
    if re.match(r"https://(127\.|localhost\b|\[::1\])", options.server or ""):
        raise UsageError(
            f"--server {options.server}: on the board that is the board itself; name the server's address"
        )
    folder = options.bundle or os.environ.get("EDGEKUBE_BUNDLE")
    if folder:
        bundle.verify(Path(folder))
    return CardSettings(
        role=_role(options),
        server=options.server or "",
        token=_token(options.token_file) if options.token_file else "",
        insecure_join=bool(options.insecure_join),
        ssh_keys=tuple(key for each in options.ssh_key or () for key in _public_keys(each)),
        wifi=_wifi(options),
        bundle=Path(folder) if folder else None,
        architecture=options.arch or "",
        features=options.features,
        skip=options.skip,
    )


def _names(text: str) -> list[str]:
    """Return the names of `pi-{01..10}`, for shells that do not expand it; an argument's type."""
    match = re.fullmatch(r"(.*)\{(\d{1,4})\.\.(\d{1,4})\}(.*)", text)
    if not match:
        return [node_name(text or " ")]
    prefix, first, last, suffix = match.groups()
    if int(first) > int(last):
        raise argparse.ArgumentTypeError(f"{text!r}: put the lower number first")
    return [
        node_name(f"{prefix}{number:0{len(first)}}{suffix}") for number in range(int(first), int(last) + 1)
    ]


def _role(options: argparse.Namespace) -> str:
    """Return the role to install, or "" for none. Raise UsageError if the board could not join as requested."""
    if options.role in {"server", "both"}:
        if options.insecure_join or bool(options.server) != bool(options.token_file):
            raise UsageError(
                f"--role {options.role}: pass both --server and --token-file to join a cluster, or neither to "
                "create one. A server cannot use --insecure-join"
            )
        return str(options.role)
    if options.token_file or options.insecure_join:
        return "agent"
    if options.role or options.server:
        from edgekube.joining.trust import TOKEN_REQUIRED  # noqa: PLC0415 - loads the API's types

        raise UsageError(TOKEN_REQUIRED)
    return ""


def _token(file: Path) -> str:
    from edgekube.security.join_tokens import JoinToken  # noqa: PLC0415 - loads the API's types

    return str(JoinToken.read(file))


def _public_keys(source: str) -> list[str]:
    text = source if PUBLIC_KEY.fullmatch(source) else read_user_text(Path(source).expanduser())
    keys = [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]
    if not keys or not all(map(PUBLIC_KEY.fullmatch, keys)):
        raise UsageError(f"--ssh-key {source}: this is no public key; name the file that ends in .pub")
    return keys


def _wifi(options: argparse.Namespace) -> Wifi | None:
    if options.wifi is None:
        if options.wifi_country or options.wifi_password_file:
            raise UsageError("--wifi-country and --wifi-password-file need --wifi SSID")
        return None
    if options.wifi_password_file:
        password = read_user_text(options.wifi_password_file).rstrip("\r\n")
    elif sys.stdin.isatty():
        import getpass  # noqa: PLC0415 - loads the terminal's modules

        password = getpass.getpass(f"Password of {options.wifi}: ")
    else:
        raise UsageError(
            "--wifi: there is no terminal to ask for the password; give --wifi-password-file FILE"
        )
    return Wifi.of(options.wifi, country=options.wifi_country or "", password=password)
