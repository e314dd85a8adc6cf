"""The ways in which an SD card damages a file."""


def empty(path):
    path.write_bytes(b"")


def truncate(path):
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])


def delete(path):
    path.unlink()


def flip_bit(path, offset=None):
    """Flip one bit of the byte at `offset`, which is the middle of the file by default."""
    data = bytearray(path.read_bytes())
    data[len(data) // 2 if offset is None else offset] ^= 1
    path.write_bytes(data)


DAMAGES = (empty, truncate, delete, flip_bit)


def each_damage(path):
    """Cut a file to every length and flip a bit in every byte, one at a time, and finally restore it.

    Yields a description of each damage while it is in place. A format can have a single offset at which
    damage goes unnoticed, and `DAMAGES` would miss it.
    """
    intact = path.read_bytes()
    for offset in range(len(intact)):
        path.write_bytes(intact[:offset])
        yield f"{path} was cut to {offset} bytes"
        path.write_bytes(intact)
        flip_bit(path, offset)
        yield f"{path} has a flipped bit in byte {offset}"
    path.write_bytes(intact)
