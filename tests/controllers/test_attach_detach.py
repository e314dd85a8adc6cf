"""A volume for one node moves only after the first has let go of it."""

from edgekube.controllers.volumes.attach_detach import plan


def test_an_exclusive_volume_is_on_one_node_at_a_time():
    assert plan({"a", "b"}, set(), in_use=(), exclusive=True) == (["a"], [], ["b"])
    assert plan({"b"}, {"a"}, in_use={"a"}, exclusive=True) == ([], [], ["b"])
    assert plan({"b"}, {"a"}, in_use=(), exclusive=True) == ([], ["a"], ["b"])
    assert plan({"a", "b"}, {"a"}, in_use={"a"}, exclusive=False) == (["b"], [], [])
