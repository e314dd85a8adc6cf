"""Classic BPF filters of sockets: the kernel passes on only what they accept (SO_ATTACH_FILTER, socket(7))."""

import ctypes
import socket
import struct
from collections.abc import Sequence

_ATTACH_FILTER = 26

Instruction = tuple[int, int, int, int]
"""Code, jump if true, jump if false, operand (struct sock_filter)."""


def attach_filter(made: socket.socket, program: Sequence[Instruction]) -> None:
    """Attach a program to a socket."""
    packed = b"".join(struct.pack("=HBBI", *step) for step in program)
    room = ctypes.create_string_buffer(packed)
    made.setsockopt(
        socket.SOL_SOCKET, _ATTACH_FILTER, struct.pack("HP", len(program), ctypes.addressof(room))
    )
