"""Tests the keys for values that a client can give the same hash."""

from itertools import product

import msgspec
import pytest

from edgekube.api.selectors import FieldMatcher, FieldTerm
from edgekube.lib.distinct import distinct, flat_key
from edgekube.protocol import wire

COLLIDING = list(product(("aa", "\u6161"), repeat=8))


def test_values_with_the_same_hash_get_keys_with_different_hashes():
    assert len(set(map(hash, COLLIDING))) == 1
    assert len({hash(flat_key(each)) for each in COLLIDING}) == 256


def test_distinct_keeps_the_order_of_first_occurrences():
    assert distinct([{"a": 1, "b": 2}, "x", {"b": 2, "a": 1}, 1, "x"]) == [{"a": 1, "b": 2}, "x", 1]


@pytest.mark.attack("user", "submits small input that expands to exhaust the server")
def test_field_selectors_whose_values_have_the_same_hash_get_different_hashes():
    selectors = [
        FieldMatcher(tuple(FieldTerm("metadata.name", value) for value in each)) for each in COLLIDING * 2
    ]
    assert len(set(map(hash, selectors))) == 256


def test_messages_of_nodes_contain_no_maps_with_arbitrary_keys():
    # msgpack allows arrays of numbers as keys, and msgspec would hash them while it decodes the message.
    messages = [
        each for each in vars(wire).values() if isinstance(each, type) and issubclass(each, msgspec.Struct)
    ]
    pending = list(msgspec.inspect.multi_type_info(messages))
    seen = set()
    while pending:
        info = pending.pop()
        if id(info) in seen:
            continue
        seen.add(id(info))
        assert not isinstance(info, msgspec.inspect.AnyType)
        if isinstance(info, msgspec.inspect.DictType):
            assert isinstance(info.key_type, msgspec.inspect.StrType)
        pending += [field.type for field in getattr(info, "fields", ())]
        pending += [*getattr(info, "types", ()), *getattr(info, "item_types", ())]
        pending += [getattr(info, name) for name in ("item_type", "value_type") if hasattr(info, name)]
    assert len(seen) > len(messages) > 0
