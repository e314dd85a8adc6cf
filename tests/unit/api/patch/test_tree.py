"""Tests for the hashable keys of JSON trees."""

from itertools import product
from typing import Any

import pytest

from edgekube.api.patch.tree import json_key


@pytest.mark.parametrize("items", [(1, "1"), ("aa", "\u6161")])
def test_trees_whose_items_have_the_same_hash_get_different_hashes(items: tuple[Any, Any]) -> None:
    # CPython hashes the memory of a string, so "aa", b"aa" and "\u6161" have the same hash.
    lists = [list(each) for each in product(items, repeat=8)]
    maps = [dict(zip("abcdefgh", each, strict=True)) for each in lists]
    assert len({hash(json_key(tree)) for tree in (*lists, *maps)}) == 512


def test_equal_trees_have_the_same_key() -> None:
    assert json_key({"a": [1, None], "b": "x"}) == json_key({"b": "x", "a": [1.0, None]})


def test_different_trees_have_different_keys() -> None:
    scalars = [1, "1", True, None, "None", "[]"]
    trees = [*scalars, *([each] for each in scalars), [], {}, ["a", "b"], ["a,b"], ["a','b"], {"a": "b"}]
    assert len(set(map(json_key, trees))) == len(trees)
