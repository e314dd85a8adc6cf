"""Connect to a cloud account, and run libcloud's blocking drivers in a thread."""

import asyncio
import os
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import parse_qsl, urlsplit

from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.server.cloud.base import BadCloudConfig, CloudError

T = TypeVar("T")
TIMEOUT_SECONDS = 30
AWS_VARIABLES = {"key": "AWS_ACCESS_KEY_ID", "secret": "AWS_SECRET_ACCESS_KEY", "token": "AWS_SESSION_TOKEN"}


class Account:
    """A cloud account, configured by a URL such as `libcloud://DRIVER?credentials=FILE&endpoint=URL`.

    All other query parameters, and the JSON object in FILE, are passed to libcloud's compute driver as
    arguments.

    Raises:
        BadCloudConfig: The URL or the credentials are invalid, or libcloud is not installed.
    """

    def __init__(self, url: str) -> None:
        try:
            from libcloud.compute.providers import get_driver  # noqa: PLC0415 - optional dependency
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
                '--cloud: use libcloud://ec2?region=REGION&credentials=FILE, with {"key": …, '
                '"secret": …} in FILE'
            )
        self._lock = threading.Lock()
        self._cached_driver: tuple[Mapping[str, Any], Any] | None = None

    async def call(self, work: Callable[[Any], T]) -> T:
        """Call `work` with the compute driver in a thread, and return its result.

        Calls run one at a time, because the driver is not thread-safe.

        Raises:
            CloudError: The call failed.
        """
        return await asyncio.to_thread(self._call, work)

    def connected(self, driver: Any) -> Any:
        """Set a libcloud driver's timeout and endpoint, open its connection and return the driver."""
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
                # Read the credentials on each call, because temporary credentials are rotated at run time.
                arguments = self._arguments()
                if self._cached_driver is None or self._cached_driver[0] != arguments:
                    self._cached_driver = arguments, self.connected(self._driver_class(**arguments))
                return work(self._cached_driver[1])
        except CloudError:
            raise
        except OSError as error:
            # Omit the error text. It contains the request URL, and would appear in events that namespace
            # users can read.
            raise CloudError(
                f"the cloud API of {self.driver_name} does not answer ({type(error).__name__})"
            ) from error
        except Exception as error:  # libcloud's errors have no common base class.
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
