"""Applies JSON patches, JSON merge patches and strategic merge patches.

Each function takes a JSON tree and a patch, and returns a new tree. `merge_patch` is the simplest module, so
read it first. `strategic` also needs the merge keys of the kind, which `patch_meta` describes. Server-side
apply is in `edgekube.api.managed_fields`.
"""

from edgekube.api.patch.json_patch import json_patch
from edgekube.api.patch.merge_patch import merge_patch
from edgekube.api.patch.strategic import strategic_patch

__all__ = ["json_patch", "merge_patch", "strategic_patch"]
