"""
YAML documents as JSON trees, by libyaml's loader where PyYAML has it (ten times faster than the one in Python).

The only place that calls PyYAML. As in Kubernetes (sigs.k8s.io/yaml), values have JSON's types: times stay
text, and so are keys. Aliases may not blow a document up ("billion laughs"): a few hundred bytes could
otherwise stand for gigabytes of JSON. PyYAML is imported with the first document.
"""

import math
import re
from functools import cache
from typing import Any, NamedTuple

from edgekube.lib.errors import EdgekubeError

EXPANSION_LIMIT = 4 * 1024 * 1024
"""Bytes that a document may grow by when its aliases are written out."""
NODE_BYTES = 64
"""What a key or a value counts towards that, besides its text."""
MAX_NODES = 200_000
"""Keys and values of one document; each takes half a kilobyte while it is read."""
MAX_INTEGER_BITS = 1024
"""Beyond them it is not even a float64."""
TEXT, TIMESTAMP, VALUE = (f"tag:yaml.org,2002:{name}" for name in ("str", "timestamp", "value"))
BASE_60 = r"[-+]?[0-9][0-9_]*:"
"""How numbers like `22:22` begin in YAML 1.1; to Kubernetes they are text, as `=` is."""
UNREADABLE = (ValueError, TypeError, LookupError, AttributeError, OverflowError)
"""What PyYAML's constructors raise for values that are not of their tag, such as `!!bool x`."""


class YamlError(EdgekubeError, ValueError):
    """The text is not YAML, has values that JSON has not, or aliases that expand too far."""


class DuplicateKey(NamedTuple):
    """A key that a mapping has more than once; the last value counts."""

    line: int
    """From 1."""
    key: str


def load(text: str | bytes) -> Any:
    """Return the tree of one document, None for an empty one; raises YamlError."""
    return load_strict(text)[0]


def load_strict(text: str | bytes) -> tuple[Any, list[DuplicateKey]]:
    """Return the tree of one document and its duplicate keys; raises YamlError."""
    trees, duplicates = _load(text, single=True)
    return trees[0], duplicates


def load_all(text: str | bytes) -> list[Any]:
    """Return the tree of every document, None for empty ones; raises YamlError."""
    return _load(text, single=False)[0]


def dump(tree: Any) -> str:
    """Return a JSON tree as YAML the way kubectl writes it: sorted keys, no aliases, texts of several lines as blocks."""
    import yaml  # noqa: PLC0415

    return str(yaml.dump(tree, Dumper=_dumper(), allow_unicode=True, width=1 << 30))


def _load(text: str | bytes, *, single: bool) -> tuple[list[Any], list[DuplicateKey]]:
    import yaml  # noqa: PLC0415

    try:
        loader = _loader()(text)
        try:
            trees = [loader.get_single_data()] if single else list(_documents(loader))
        finally:
            loader.dispose()
        return [_json_tree(tree) for tree in trees], sorted(loader.duplicates)
    except yaml.YAMLError as error:
        raise YamlError(str(error)) from error
    except RecursionError as error:
        raise YamlError("nested too deeply") from error


def _documents(loader: Any) -> Any:
    while loader.check_data():
        yield loader.get_data()


def _json_tree(node: Any) -> Any:
    """Return a tree with text as keys; raises YamlError for values that JSON has not."""
    if isinstance(node, dict):
        return {
            key if isinstance(key, str) else _text_of(_json_tree(key)): _json_tree(value)
            for key, value in node.items()
        }
    if isinstance(node, list):
        return [_json_tree(item) for item in node]
    if isinstance(node, int) and node.bit_length() > MAX_INTEGER_BITS:
        raise YamlError("a number is too large")
    if node is None or isinstance(node, (str, int)) or (isinstance(node, float) and math.isfinite(node)):
        return node
    raise YamlError(f"{node!r} is no JSON value")


def _text_of(key: object) -> str:
    import msgspec  # noqa: PLC0415 - a third of the time that `edgekube get` takes to start

    return msgspec.json.encode(key).decode()


@cache
def _loader() -> type[Any]:  # noqa: C901 - a class, whose base is imported late
    import yaml  # noqa: PLC0415

    base: type[Any] = getattr(yaml, "CSafeLoader", yaml.SafeLoader)

    class JsonLoader(base):  # type: ignore[misc]
        """The safe loader without timestamps; notes duplicate keys and measures aliases."""

        yaml_implicit_resolvers = {  # noqa: RUF012 - PyYAML's
            first: [
                (TEXT, re.compile(BASE_60)),
                *(rule for rule in rules if rule[0] not in {TIMESTAMP, VALUE}),
            ]
            for first, rules in base.yaml_implicit_resolvers.items()
        }

        def __init__(self, text: str | bytes) -> None:
            super().__init__(text)
            self.duplicates: list[DuplicateKey] = []
            self.nodes = 0
            anchor, alias = ("&", "*") if isinstance(text, str) else (b"&", b"*")
            self.limit = len(text) + EXPANSION_LIMIT if anchor in text and alias in text else 0  # type: ignore[operator]

        def descend_resolver(self, _parent: Any, _index: Any) -> None:
            """Count a node: the only call by which libyaml's composer can be stopped."""
            self.nodes += 1
            if self.nodes > MAX_NODES:
                raise YamlError(f"document has more than {MAX_NODES} keys and values")

        def construct_document(self, node: Any) -> Any:
            written = self.nodes
            self.nodes = 0
            if self.limit:
                _expanded_size(node, {}, self.limit + written * NODE_BYTES)
            try:
                return super().construct_document(node)
            except UNREADABLE as error:
                raise YamlError(f"a value is not of its type: {error}") from error

        def construct_mapping(self, node: Any, deep: bool = False) -> Any:  # noqa: FBT001, FBT002 - PyYAML's
            seen: set[str] = set()
            for key, _ in node.value if isinstance(node, yaml.MappingNode) else ():
                if isinstance(key, yaml.ScalarNode):
                    if key.value in seen:
                        self.duplicates.append(DuplicateKey(key.start_mark.line + 1, key.value))
                    seen.add(key.value)
            return super().construct_mapping(node, deep)

    return JsonLoader


def _expanded_size(node: Any, sizes: dict[int, int], limit: int) -> int:
    """
    Return how many bytes a node has, about, when its aliases are written out; raises YamlError over `limit`.

    An alias is the very node of its anchor, so each is measured once, however often it is used.
    """
    size = sizes.get(id(node))
    if size == 0:
        raise YamlError("an alias refers to a value that it is part of")
    if size is None:
        sizes[id(node)] = 0
        size = NODE_BYTES
        if isinstance(node.value, str):
            size += len(node.value)
        else:
            for item in node.value:
                for part in item if isinstance(item, tuple) else (item,):
                    size += _expanded_size(part, sizes, limit)
        if size > limit:
            raise YamlError("document contains excessive aliasing")
        sizes[id(node)] = size
    return size


@cache
def _dumper() -> type[Any]:
    import yaml  # noqa: PLC0415

    base: type[Any] = getattr(yaml, "CSafeDumper", yaml.SafeDumper)

    class JsonDumper(base):  # type: ignore[misc]
        """The safe dumper without anchors, and with kubectl's quotes."""

        def ignore_aliases(self, data: Any) -> bool:  # noqa: ARG002 - PyYAML's
            return True

    def represent_text(dumper: Any, text: str) -> Any:
        plain = dumper.resolve(yaml.ScalarNode, text, (True, False)) == TEXT
        style = "|" if "\n" in text else None if plain else '"'
        return dumper.represent_scalar(TEXT, text, style=style)

    JsonDumper.add_representer(str, represent_text)
    return JsonDumper
