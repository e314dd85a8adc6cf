"""Sends messages by running Apprise, and calls heartbeat URLs.

A URL is a credential, and the errors of Apprise and aiohttp quote parts of it. A DeliveryError therefore
contains only fixed text and numbers.
"""

import asyncio
import os
import re
import shutil
import ssl
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urlsplit

import aiohttp

from edgekube.lib.debian_packages import install_command
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.net.tls import verifying_context
from edgekube.lib.process.expendable import KILLED, SERVICE, killed_message
from edgekube.lib.process.helper_users import ALERT_USER, helper_environment
from edgekube.lib.process.programs import ProgramResult, memory_file, run_program
from edgekube.lib.tasks import time_limit
from edgekube.server.alerts.message import Message

PROGRAM = "apprise"
APPRISE_SECONDS = 90.0
HEARTBEAT_SECONDS = 20.0
MAX_OUTPUT_BYTES = 65536
PROXY_VARIABLES = frozenset({"http_proxy", "https_proxy", "no_proxy"})
_VERIFY_SMTP = """
import functools, runpy, smtplib, ssl, sys
context = ssl.create_default_context()
smtplib.SMTP_SSL = functools.partial(smtplib.SMTP_SSL, context=context)
smtplib.SMTP.starttls = functools.partialmethod(smtplib.SMTP.starttls, context=context)
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Starts Apprise with a verifying TLS context for smtplib, which otherwise accepts any certificate."""
_ERROR_LINE = re.compile(r"^[\d :,-]+ - (?:WARNING - |ERROR - |DEBUG - Socket Exception)(.*)", re.MULTILINE)
_CAUSES = {
    r"error=(\d{3})": r"the service responded with HTTP status \1",
    r"\(([45]\d\d), b": r"the mail server responded with SMTP status \1",
    r"CERTIFICATE_VERIFY_FAILED": "the server does not trust the TLS certificate of the service",
    r"\[SSL|STARTTLS": "the TLS handshake failed",
    r"\[Errno -\d\]": "the host name could not be resolved",
    r"\[Errno 111\]": "the connection was refused",
    r"\[Errno 1(01|13)\]": "the host is unreachable",
    r"timed out": "the service did not respond in time",
    r"no ntfy topics": "the URL lacks an ntfy topic",
    r"chat_id": "the URL lacks a valid Telegram chat ID",
}
"""The causes by pattern in Apprise's log. Its exit code is 1 for every failure, even for an invalid URL."""


class DeliveryError(EdgekubeError):
    """A message or a heartbeat did not arrive."""


class Delivery:
    """Reaches the services outside the cluster. To save memory, only one Apprise process runs at a time."""

    def __init__(self) -> None:
        self._running = asyncio.Lock()
        self._tls: ssl.SSLContext | None = None

    def is_installed(self) -> bool:
        """Return whether Apprise is installed."""
        return shutil.which(PROGRAM) is not None

    async def resolve(self, url: str) -> str:
        """Return the form of a URL that Apprise accepts, or raise DeliveryError. This sends nothing."""
        for candidate in _candidates(url):
            result = await self._run(candidate, "--dry-run")
            if result.exit_code == 0:
                return candidate
            if result.exit_code < 0 or not result.stdout:
                raise DeliveryError(f"Apprise crashed with exit code {result.exit_code}")
        raise DeliveryError("Apprise does not accept the URL. Check its scheme and the form of its token")

    async def send(self, url: str, message: Message) -> None:
        """Send a message to a URL that `resolve` has returned, or raise DeliveryError."""
        arguments = (f"--title={message.title}", f"--notification-type={message.type}")
        result = await self._run(url, "-vvv", *arguments, body=message.body)
        if result.exit_code:
            errors = "\n".join(_ERROR_LINE.findall(result.stdout.decode(errors="replace")))
            raise DeliveryError(_cause(errors) or f"Apprise failed with exit code {result.exit_code}")

    async def ping(self, url: str) -> None:
        """Send a GET request to a heartbeat URL, or raise DeliveryError."""
        self._tls = self._tls or await asyncio.to_thread(verifying_context)
        try:
            async with (
                time_limit(HEARTBEAT_SECONDS),
                aiohttp.ClientSession(trust_env=True, auto_decompress=False) as session,
                # A redirect usually leads to a login page, whose status would count as a success.
                session.get(url, ssl=self._tls, allow_redirects=False) as response,
            ):
                start = await response.content.read(64)
        except TimeoutError as error:
            raise DeliveryError("the service did not respond in time") from error
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise DeliveryError(_cause(str(error.__cause__)) or "the HTTP request failed") from error
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:
            raise DeliveryError(f"the service responded with HTTP status {response.status}")
        if start == b"OK (not found)":  # Healthchecks sends this with the status 200.
            raise DeliveryError("the service has no check with this URL")

    async def _run(self, url: str, *arguments: str, body: str = "") -> ProgramResult:
        if not self.is_installed():
            raise DeliveryError(f"Apprise is missing. Install it on each server: {install_command(PROGRAM)}")
        # Every user can read a command line, but only root and the helper's user can read its environment.
        environment = helper_environment(
            APPRISE_URLS=url,
            HOME="/nonexistent",
            LC_ALL="C.UTF-8",
            **{name: value for name, value in os.environ.items() if name.lower() in PROXY_VARIABLES},
        )
        try:
            command = (*SERVICE, *ALERT_USER.command(*_program(url), "--disable-async", *arguments))
            async with self._running, time_limit(APPRISE_SECONDS):
                with memory_file(body.encode()) as stdin:
                    result = await run_program(
                        *command, stdin=stdin, cwd="/", env=environment, max_output_bytes=MAX_OUTPUT_BYTES
                    )
        except TimeoutError as error:
            raise DeliveryError("Apprise did not finish in time") from error
        except OSError as error:
            raise DeliveryError(f"Apprise could not run: {error.strerror or 'it hung'}") from error
        if result.exit_code == KILLED:
            raise DeliveryError(killed_message("Apprise", "server"))
        return result


def _program(url: str) -> tuple[str, ...]:
    """Return the command that starts Apprise for a URL."""
    if not url.lower().startswith("mailto") or re.search(r"[?&]verify=no(&|$)", url):
        return (PROGRAM,)
    script = shutil.which(PROGRAM) or PROGRAM
    interpreter = Path(script).read_text(errors="replace").partition("\n")[0].removeprefix("#!").split()
    return (*interpreter, "-c", _VERIFY_SMTP, script)


def _candidates(url: str) -> tuple[str, ...]:
    """Return the Apprise URLs that a URL may stand for, with the best one first.

    Apprise accepts the https:// URLs of a few services, such as Discord. It needs its own scheme for a
    private ntfy server and for a webhook, and passes on only those query parameters that start with "-".
    """
    try:
        parts = urlsplit(url)
    except ValueError:
        return ()
    if not parts.scheme or not url.isprintable():
        return ()
    if parts.scheme not in {"http", "https"}:
        return (url,)
    rest = f"{parts.scheme.removeprefix('http')}://{parts.netloc}{parts.path}"
    if (parts.hostname or "").partition(".")[0] == "ntfy":
        # Without the mode, Apprise takes a host without a path for a topic on the public ntfy.sh.
        return (f"ntfy{rest}?mode=private&{parts.query}".rstrip("&"),)
    query = "&".join(f"-{each}" for each in parts.query.split("&") if each)
    return url, f"json{rest}?{query}".rstrip("?")


def _cause(errors: str) -> str:
    matches = ((re.search(pattern, errors), text) for pattern, text in _CAUSES.items())
    return next((match.expand(text) for match, text in matches if match), "")
