"""Authenticates the tokens in a static token file.

Each line has the form `token,user,uid,"group1,group2"`. See "Static token file" in the Kubernetes
documentation.
"""

import csv
import logging
from collections.abc import Callable, Iterator
from pathlib import Path

from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.authn.tokens import StaticTokenAuthenticator
from edgekube.apiserver.base.user import User
from edgekube.lib.errors import EdgekubeError

log = logging.getLogger(__name__)

CHECK_SECONDS = 1.0
"""The minimum interval between checks of the file for changes."""


class InvalidTokenFile(EdgekubeError):
    """A line of the token file is malformed."""


def read_tokens(text: str) -> dict[str, User]:
    """Parse a token file and return the users by token. Raise InvalidTokenFile for a bad line."""
    return dict(_users(text))


def _users(text: str) -> Iterator[tuple[str, User]]:
    for number, row in enumerate(csv.reader(text.splitlines(), skipinitialspace=True), 1):
        if not row or row[0].startswith("#"):
            continue
        if len(row) < 3 or not row[0].strip() or not row[1].strip():
            raise InvalidTokenFile(f"token file: line {number}: expected token,user,uid and optional groups")
        groups = tuple(name.strip() for name in row[3].split(",") if name.strip()) if len(row) > 3 else ()
        yield row[0].strip(), User(row[1].strip(), groups, row[2].strip())


class TokenFileAuthenticator:
    """Authenticates the tokens in a file, and reloads the file when it changes.

    If the changed file is malformed, the previous tokens stay valid. Deleting the file revokes all tokens.
    """

    def __init__(self, path: Path, clock: Callable[[], float]) -> None:
        """Load the token file.

        Args:
            path: The path of the token file.
            clock: A monotonic clock that returns seconds.

        Raises:
            OSError: The file cannot be read.
            InvalidTokenFile: The file is malformed.
        """
        self._path = path
        self._clock = clock
        self._loaded_stamp = self._stamp()
        self._tokens = StaticTokenAuthenticator(read_tokens(path.read_text()))
        self._checked_at = clock()

    async def authenticate(self, credentials: Credentials) -> User | None:
        """Return the token's user, or None if the token is not in the file."""
        if not credentials.token:
            return None
        if self._clock() - self._checked_at >= CHECK_SECONDS:
            self._reload_if_changed()
        return await self._tokens.authenticate(credentials)

    def _reload_if_changed(self) -> None:
        self._checked_at = self._clock()
        try:
            stamp = self._stamp()
            if stamp != self._loaded_stamp:
                self._tokens = StaticTokenAuthenticator(read_tokens(self._path.read_text()))
                self._loaded_stamp = stamp
        except FileNotFoundError:
            self._tokens = StaticTokenAuthenticator({})
            self._loaded_stamp = (0, 0, 0)
        except (OSError, InvalidTokenFile) as error:
            log.warning("cannot reload the token file %s: %s; keeping the previous tokens", self._path, error)

    def _stamp(self) -> tuple[int, int, int]:
        stat = self._path.stat()
        return stat.st_mtime_ns, stat.st_size, stat.st_ino
