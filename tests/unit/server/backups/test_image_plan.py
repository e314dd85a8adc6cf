"""Tests how namespaces divide the space for the backups of pushed images."""

import pytest

from edgekube.server.backups.image_plan import Blob, Image, plan_images


def image(text):
    """Parse a namespace's letter and a size. A capital letter marks a stored image."""
    namespace = text[0].lower()
    blob = Blob(repository=namespace, digest=text, size=int(text[1:]))
    return Image(repository=namespace, digest=text, blobs={blob: blob.size}, is_stored=text.isupper())


@pytest.mark.parametrize(
    ("images", "kept"),
    [
        ("a90 b10", "b10 a90"),
        ("A50 A30 A20 b15", "b15 A50 A30"),
        ("A60 b55", "A60"),
        ("A80 b999", "A80"),
        ("a40 A70 b999", "A70"),
        ("a20 a21 a22 a23 B50", "B50 a20 a21"),
    ],
)
def test_stored_image_gives_way_only_to_the_fair_part_of_another_namespace(images, kept):
    assert [each.digest for each in plan_images(list(map(image, images.split())), 100)] == kept.split()
