"""Reads the OpenAPI definitions and descriptions that are shipped with this package.

The files are compressed, and their contents are decompressed on demand.
"""

import zlib
from importlib.resources import files
from typing import Any

import msgspec


class _File(msgspec.Struct, frozen=True):
    kinds: dict[str, str]
    packages: dict[str, bytes]


class Table:
    """A `.bin` file in this package with OpenAPI definitions or their descriptions.

    The file maps definition names to msgpack data. It has one compressed block for each Go package of
    Kubernetes.
    """

    def __init__(self, data: bytes) -> None:
        self._file = msgspec.msgpack.decode(data, type=_File)
        self._blocks: dict[str, dict[str, bytes]] = {}

    @classmethod
    def shipped(cls, name: str) -> "Table":
        """Load a file of OpenAPI definitions or descriptions that is shipped in this package."""
        return cls((files("edgekube.api.schema") / name).read_bytes())

    @property
    def kinds(self) -> dict[str, str]:
        """A map from each kind, such as `apps/v1/Deployment`, to the name of its OpenAPI definition."""
        return self._file.kinds

    def get_cached(self, name: str) -> Any:
        """Return an OpenAPI definition by name.

        Definitions are compressed in one block for each Go package. The decompressed block is cached for
        later calls.

        Raises:
            KeyError: The definition does not exist.
        """
        package, _, short = name.rpartition(".")
        block = self._blocks.get(package)
        if block is None:
            block = self._blocks[package] = self._unpack(package)
        return msgspec.msgpack.decode(block[short])

    def package(self, name: str) -> dict[str, Any]:
        """Return this file's data for each type in a Go package, keyed by unqualified type name.

        The data is an OpenAPI definition or its descriptions, depending on the file. The result is not
        cached, and is empty if the package is unknown.
        """
        if name not in self._file.packages:
            return {}
        return {short: msgspec.msgpack.decode(data) for short, data in self._unpack(name).items()}

    def _unpack(self, package: str) -> dict[str, bytes]:
        packed = zlib.decompress(self._file.packages[package])
        return msgspec.msgpack.decode(packed, type=dict[str, bytes])
