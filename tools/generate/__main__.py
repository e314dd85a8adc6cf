"""Generate API types and schemas from the definitions that Kubernetes publishes.

The index of modules in docs/development/code-map.md is generated too. All generated files are committed.

  python -m tools.generate            Write the files that are out of date.
  python -m tools.generate --check    Write nothing, and exit with 1 if a file is out of date.
"""

import json
import sys
import zlib
from pathlib import Path
from typing import Any

import msgspec

from tools import downloads
from tools.generate import commands, dashboards, module_index, own_kinds, protobuf, reference, schema, types
from tools.generate.reference.source import IncompleteReference

TOP = Path(__file__).parents[2]


def unpacked(content: bytes) -> Any:
    """Decode a generated `.bin` file for comparison.

    The compressed bytes cannot be compared, because zlib's output differs between versions.
    """

    def expand(value: Any) -> Any:
        match value:
            case dict():
                return {key: expand(item) for key, item in value.items()}
            case bytes() if value[:1] == b"\x78":
                return zlib.decompress(value)
        return value

    return expand(msgspec.msgpack.decode(zlib.decompress(content) if content[:1] == b"\x78" else content))


def is_current(path: Path, content: bytes) -> bool:
    """Return True if the file on disk has the same content as the generated one."""
    if not path.exists():
        return False
    existing = path.read_bytes()
    return existing == content or (path.suffix == ".bin" and unpacked(existing) == unpacked(content))


def main(arguments: list[str]) -> int:
    """Write or check all generated files, and return the exit code."""
    try:
        pages = reference.generate(TOP)
    except IncompleteReference as error:
        print(error)
        return 1
    downloads.download_definitions()
    found = json.loads(downloads.DEFINITIONS.read_bytes())["$defs"]
    files = types.generate(found) | protobuf.generate(found) | module_index.generate(TOP)
    files |= schema.generate(found | own_kinds.definitions())
    files |= pages | dashboards.generate()
    files |= commands.generate()
    outdated = [path for path, content in files.items() if not is_current(TOP / path, content)]
    if "--check" in arguments:
        for path in outdated:
            print(f"{path} is out of date. Run: make generate")
        return bool(outdated)
    for path in outdated:
        (TOP / path).write_bytes(files[path])
        print(f"wrote {path}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
