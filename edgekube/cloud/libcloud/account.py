"""A cloud account: the URL, credentials, and libcloud's blocking drivers in a thread."""

import asyncio
import os
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import parse_qsl, urlsplit

from edgekube.cloud.base import BadCloudConfig, CloudError
from edgekube.lib.formats.decoding import MalformedData, decode_json

T = TypeVar("T")
TIMEOUT_SECONDS = 30
AWS_VARIABLES = {"key": "AWS_ACCESS_KEY_ID", "secret": "AWS_SECRET_ACCESS_KEY", "token": "AWS_SESSION_TOKEN"}


class Account:
    """
    `libcloud://DRIVER?credentials=FILE&endpoint=URL&…`; raises BadCloudConfig.

    The other parameters, and the JSON object in FILE, are the arguments of libcloud's compute driver.
    """

    def __init__(self, url: str) -> None:
        try:
            from libcloud.compute.providers import get_driver  # noqa: PLC0415 - an extra
        except ImportError as error:
            raise BadCloudConfig(
                "--cloud libcloud:// needs an optional library. Run: pip install apache-libcloud"
            ) from error
        parts = urlsplit(url)
        self.driver_name = parts.netloc
        self._settings = dict(parse_qsl(parts.query))
        self._file = self._settings.pop("credentials", "")
        self._endpoint = self._settings.pop("endpoint", "")
        self.region = self._settings.get("region", "")
        try:
            self._driver_class = get_driver(self.driver_name)
        except AttributeError as error:
            raise BadCloudConfig(
                f"--cloud: libcloud has no driver {self.driver_name!r}; try ec2, gce or azure_arm"
            ) from error
        if self.driver_name == "ec2" and not (self.region and {"key", "secret"} <= self._arguments().keys()):
            raise BadCloudConfig(
                '--cloud: write libcloud://ec2?region=REGION&credentials=FILE, with {"key": …, "secret": …} in FILE'
            )
        self._lock = threading.Lock()
        self._made: tuple[Mapping[str, Any], Any] | None = None

    async def call(self, work: Callable[[Any], T]) -> T:
        """Return what `work` makes of the compute driver, which serves one thread at a time; raises CloudError."""
        return await asyncio.to_thread(self._call, work)

    def connected(self, driver: Any) -> Any:
        """Return a driver with our time-out and endpoint."""
        connection = driver.connection
        connection.timeout = TIMEOUT_SECONDS
        if self._endpoint:
            parts = urlsplit(self._endpoint)
            connection.secure = parts.scheme == "https"
            connection.host = parts.hostname
            connection.port = parts.port or (443 if connection.secure else 80)
        connection.connect()
        return driver

    def _call(self, work: Callable[[Any], T]) -> T:
        try:
            with self._lock:
                # Read each time: temporary credentials are replaced while we run.
                arguments = self._arguments()
                if self._made is None or self._made[0] != arguments:
                    self._made = arguments, self.connected(self._driver_class(**arguments))
                return work(self._made[1])
        except CloudError:
            raise
        except OSError as error:
            # Its text has the request's URL, and ends up in events that users of one namespace read.
            raise CloudError(f"{self.driver_name} does not answer ({type(error).__name__})") from error
        except Exception as error:  # libcloud's errors have no common base.
            raise CloudError(f"{self.driver_name}: {str(error)[:500]}") from error

    def _arguments(self) -> dict[str, Any]:
        found: dict[str, Any] = {}
        if self._file:
            try:
                found = decode_json(Path(self._file).read_bytes(), dict[str, Any])
            except (OSError, MalformedData) as error:
                raise BadCloudConfig(f"--cloud: credentials in {self._file}: {error}") from error
        elif self.driver_name == "ec2":
            found = {
                name: os.environ[variable]
                for name, variable in AWS_VARIABLES.items()
                if variable in os.environ
            }
        return ({"signature_version": "4"} if self.driver_name == "ec2" else {}) | self._settings | found
