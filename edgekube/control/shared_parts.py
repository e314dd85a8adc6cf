"""Lets decoded objects share their equal parts: the pods of one owner differ in little but names and addresses."""

from typing import Any

from msgspec import Struct
from msgspec.structs import astuple, force_setattr


def share_parts(new: Any, other: Any) -> None:
    """Replace the parts of the Struct `new` that equal those of `other` by these; its value stays the same."""
    for name, mine, theirs in zip(new.__struct_fields__, astuple(new), astuple(other), strict=True):
        if mine is theirs or (kind := type(mine)) is not type(theirs):
            continue
        if mine == theirs:
            force_setattr(new, name, theirs)
        elif kind is tuple:
            for one, another in zip(mine, theirs, strict=False):
                if isinstance(one, Struct):
                    share_parts(one, another)
        elif isinstance(mine, Struct):
            share_parts(mine, theirs)
