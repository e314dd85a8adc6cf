"""Tests how a server records its copy of a pushed image."""

from edgekube.api.edge.pushed_images import ImageCopy
from edgekube.server.images.replication import plan_copies


def test_copies_have_one_entry_for_each_current_server():
    own = ImageCopy(server="b", digest="new")
    stored = (ImageCopy(server="a", digest="old"), ImageCopy(server="b"), ImageCopy(server="removed"))
    assert plan_copies(stored, own, others=["c", "a"]) == (stored[0], own, ImageCopy(server="c"))


def test_changed_error_is_recorded_only_for_a_new_push():
    stored = (ImageCopy(server="a", observed_generation=1, error="7 MB free"),)
    again = ImageCopy(server="a", observed_generation=1, error="6 MB free")
    assert plan_copies(stored, again, others=[]) == stored
    new_push = ImageCopy(server="a", observed_generation=2, error="6 MB free")
    assert plan_copies(stored, new_push, others=[]) == (new_push,)
