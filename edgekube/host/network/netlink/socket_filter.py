"""Attaches classic BPF filters to sockets (SO_ATTACH_FILTER in socket(7)).

The kernel delivers only the packets that the filter accepts.
"""

import ctypes
import socket
import struct
from collections.abc import Sequence

_ATTACH_FILTER = 26

Instruction = tuple[int, int, int, int]
"""A BPF instruction (struct sock_filter) as opcode, jump if true, jump if false and operand."""


def pack_program(program: Sequence[Instruction]) -> bytes:
    """Encode a classic BPF program for the kernel."""
    return b"".join(struct.pack("=HBBI", *step) for step in program)


def attach_filter(sock: socket.socket, program: Sequence[Instruction]) -> None:
    """Attach a classic BPF program to a socket as its filter."""
    buffer = ctypes.create_string_buffer(pack_program(program))
    sock.setsockopt(
        socket.SOL_SOCKET, _ATTACH_FILTER, struct.pack("HP", len(program), ctypes.addressof(buffer))
    )
