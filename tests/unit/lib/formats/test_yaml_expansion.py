"""Tests that small YAML documents cannot cause much work in other ways than with aliases."""

import pytest

from edgekube.lib.formats import yaml

pytestmark = pytest.mark.attack("user", "submits small input that expands to exhaust the server")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("start", ["", "#\r", "#\u2028"])
def test_yaml_tag_directive_is_rejected_because_each_use_copies_its_prefix(encoding, start):
    assert yaml.load(f"{start}%YAML 1.1\n---\n[!!str 1, '%TAG ']".encode(encoding)) == ["1", "%TAG "]
    with pytest.raises(yaml.YamlError, match="%TAG directives are not supported"):
        yaml.load(f"{start}%TAG !e! tag:yaml.org,2002:\n---\n[!e!str 1]".encode(encoding))


def test_yaml_base_60_integer_is_rejected_because_it_takes_quadratic_time():
    assert yaml.load("!!int 61") == 61
    with pytest.raises(yaml.YamlError, match="base-60"):
        yaml.load("!!int 1:1")


def test_numeric_yaml_keys_are_not_hashed_as_numbers():
    # An attacker can choose any number of integers that have the same hash. 1 and true also have the same.
    assert yaml.load("{1: a, true: b, 0x10: c}") == {"1": "a", "true": "b", "16": "c"}
