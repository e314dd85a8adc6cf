"""Builds tar archives, including hostile ones."""

import io
import tarfile


def member(name, **fields):
    info = tarfile.TarInfo(str(name))
    for field, value in fields.items():
        setattr(info, field, value)
    return info


def symlink(name, target):
    return member(name, type=tarfile.SYMTYPE, linkname=str(target))


def archive_of(*members):
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w") as archive:
        for each in members:
            archive.addfile(each, io.BytesIO(bytes(each.size)))
    return output.getvalue()


def escaping_archives(outside):
    """Return archives that try to write into a directory, or to link to its file `secret`."""
    return [
        archive_of(member(f"{'../' * 20}{outside}/new")),
        archive_of(symlink("link", outside), member("link/new")),
        archive_of(symlink("link", outside), symlink("link/new", "anything")),
        archive_of(member("link", type=tarfile.LNKTYPE, linkname=f"{outside}/secret")),
    ]
