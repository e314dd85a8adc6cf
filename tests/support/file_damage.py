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
