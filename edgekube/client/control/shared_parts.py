"""Save memory by sharing the equal parts of decoded objects.

For example, the pods of one owner differ in little more than their names and addresses.
"""

from typing import Any

from msgspec import Struct
from msgspec.structs import astuple, force_setattr


def share_parts(new: Any, other: Any) -> None:
    """Save memory by making two msgspec Structs share the field values that are equal.

    Each such value in `new` is replaced with the object from `other`, so `new` still has the same content.
    """
    for name, value, other_value in zip(new.__struct_fields__, astuple(new), astuple(other), strict=True):
        if value is other_value or (kind := type(value)) is not type(other_value):
            continue
        if value == other_value:
            force_setattr(new, name, other_value)
        elif kind is tuple:
            for item, other_item in zip(value, other_value, strict=False):
                if isinstance(item, Struct):
                    share_parts(item, other_item)
        elif isinstance(value, Struct):
            share_parts(value, other_value)
