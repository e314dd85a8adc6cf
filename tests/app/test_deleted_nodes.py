"""A Node that was deleted stays so when a snapshot brings it back."""

from msgspec.structs import replace

from edgekube.api.boards import KEY_ANNOTATION
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.types import core_v1, meta_v1
from edgekube.app.deleted_nodes import DeletedNodes


async def test_only_boards_that_were_removed_and_did_not_join_anew_are_deleted(api_client, tmp_path):
    for name in ("kept", "rejoined", "stolen"):
        meta = meta_v1.ObjectMeta(name=name, annotations={KEY_ANNOTATION: name})
        await api_client.create(NODES, core_v1.Node(metadata=meta))
    before = DeletedNodes(tmp_path / "deleted.json")
    kept, rejoined, _ = await before.delete_restored(api_client)
    before.update([kept])
    before.update([kept, replace(rejoined, metadata=replace(rejoined.metadata, uid="new"))])
    # The store still has all three, as after a restore.
    assert await DeletedNodes(tmp_path / "deleted.json").delete_restored(api_client) == [kept, rejoined]
    assert list((await api_client.list(NODES)).items) == [kept, rejoined]
