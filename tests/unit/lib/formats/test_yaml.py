"""Tests loading YAML as JSON values, with and without libyaml.

The tests cover value types, duplicate keys, and aliases that would exhaust memory.
"""

import pytest
import yaml as pyyaml

from edgekube.lib.formats import yaml
from edgekube.lib.formats.depth import MAX_DEPTH

LAUGHS = "a: &a [x, x, x, x, x, x, x, x, x, x]\n" + "".join(
    f"{name}: &{name} [{', '.join([f'*{before}'] * 10)}]\n"
    for before, name in zip("abcdefg", "bcdefgh", strict=True)
)
"""A "billion laughs" document of less than 500 bytes that expands to 100 million values."""


@pytest.fixture(params=["libyaml", "python"], autouse=True)
def loader(request, monkeypatch):
    if request.param == "python":
        monkeypatch.delattr(pyyaml, "CSafeLoader")
        monkeypatch.delattr(pyyaml, "CSafeDumper")
    yaml._loader.cache_clear()
    yaml._dumper.cache_clear()
    yield request.param
    yaml._loader.cache_clear()
    yaml._dumper.cache_clear()


def test_yaml_uses_the_libyaml_loader_when_available(loader):
    assert issubclass(yaml._loader(), pyyaml.CSafeLoader if loader == "libyaml" else pyyaml.SafeLoader)


@pytest.mark.parametrize(
    ("text", "tree"),
    [
        ("a: 2024-01-02\nb: 2024-01-02T03:04:05Z", {"a": "2024-01-02", "b": "2024-01-02T03:04:05Z"}),
        ("{2: a, true: b, null: c, 1.5: d}", {"2": "a", "true": "b", "null": "c", "1.5": "d"}),
        ("a: &x {b: [1, 2]}\nc: *x", {"a": {"b": [1, 2]}, "c": {"b": [1, 2]}}),
        ("a: &x {b: 1, c: 2}\nd: {<<: *x, c: 3}", {"a": {"b": 1, "c": 2}, "d": {"b": 1, "c": 3}}),
        ("", None),
    ],
)
def test_yaml_values_are_loaded_as_json_types(text, tree):
    assert yaml.load(text) == yaml.load(text.encode()) == tree


@pytest.mark.parametrize(
    "text",
    [
        LAUGHS,
        LAUGHS.replace("[", "{<<: [").replace("]", "]}").replace("x, " * 9 + "x", "{x: 1}"),
        f"a: &a {'x' * 1000}\nb: &b [{', '.join(['*a'] * 100)}]\nc: [{', '.join(['*b'] * 100)}]",
    ],
    ids=["lists", "merge keys", "long text"],
)
def test_excessive_yaml_alias_expansion_is_rejected(text):
    with pytest.raises(yaml.YamlError, match="excessive aliasing"):
        yaml.load(text)


@pytest.mark.parametrize(
    "text",
    [
        "a: &a [*a]",
        "a: &a {b: *a}",
        "a: .inf",
        "a: !!binary eA==",
        "a: !!bool x",
        "a: !!int x",
        "a: !!int",
        "a: !!timestamp x",
        "a: !!set {b}",
        "a: !!python/object/apply:os.getcwd []",
        "a: b: c",
        "[" * 100_000,
        "- " * 100_000,
        "--- 1\n--- 2",
        "{[1]: 2}",
        "a: \x01",
    ],
)
def test_yaml_that_is_invalid_or_has_no_json_equivalent_raises_yaml_error(text):
    with pytest.raises(yaml.YamlError):
        yaml.load(text)


def test_strict_yaml_loading_reports_duplicate_keys_with_line_numbers():
    assert yaml.load_strict("a: 1\nb: {c: 1, c: 2}\na: 3") == (
        {"a": 3, "b": {"c": 2}},
        [(2, "c"), (3, "a")],
    )


def test_yaml_load_all_returns_every_document_in_order():
    assert yaml.load_all("a: 1\n---\n---\nb: *x\n".replace("*x", "2")) == [{"a": 1}, None, {"b": 2}]


def test_dumped_yaml_has_no_aliases_and_loads_as_the_same_value():
    shared = {"z": "2024-01-02", "a": ["ü", "yes", "1"]}
    text = yaml.dump({"one": shared, "other": shared})
    assert "&" not in text
    assert text.index("a:") < text.index("z:")
    assert yaml.load(text) == {"one": shared, "other": shared}


@pytest.mark.parametrize("levels", [MAX_DEPTH + 1, 150_000])
def test_yaml_nesting_depth_is_limited(levels):
    assert yaml.load("- " * MAX_DEPTH + "x")
    with pytest.raises(yaml.YamlError, match="nested too deeply"):
        yaml.load("- " * levels + "x")


def test_yaml_aliases_cannot_exceed_the_depth_limit():
    def document(levels):
        return f"- &deep {'[' * 200}{']' * 200}\n{'- ' * (levels - 200)}*deep"

    assert yaml.load(document(MAX_DEPTH))
    with pytest.raises(yaml.YamlError, match="nested too deeply"):
        yaml.load(document(MAX_DEPTH + 1))
