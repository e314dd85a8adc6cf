"""Holds the paths and the schemas of a document as JSON text while the document is built.

As one tree of Python objects, a document would be several times as large as its text. Python could not return
most of that memory to the kernel afterward. Only the part for one resource is therefore a tree at any time.
"""

from collections.abc import Callable

import msgspec

from edgekube.lib.json_types import JsonObject

Section = dict[str, msgspec.Raw]
"""The JSON of each path or schema, by its name."""


def section(trees: JsonObject, convert: Callable[[JsonObject], JsonObject] = dict) -> Section:
    """Convert and encode each value of `trees`."""
    return {name: msgspec.Raw(msgspec.json.encode(convert(tree))) for name, tree in trees.items()}
