"""Network clients and servers that run in a pod's network namespace, on a node or on a LAN host.

Usage: `netprobe.py ACTION ARGUMENT...`. An action is the name of a function in `ACTIONS`, and prints its
results as JSON lines. The script needs only the standard library.
"""

import contextlib
import json
import os
import socket
import struct
import sys
import threading
import time
from collections import Counter

TIMEOUT_SECONDS = 5.0
A = 1
SRV = 33
PTR = 12
AAAA = 28
TYPES = {"": A, "SRV": SRV, "PTR": PTR, "AAAA": AAAA}


def fetch(url, timeout=TIMEOUT_SECONDS):
    """Return the body of an HTTP response, or a string that starts with "error:".

    This function does not use urllib, whose import would take most of the time of a run of this script.
    """
    authority, _, path = url.removeprefix("http://").partition("/")
    has_port = ":" in authority and not authority.endswith("]")
    host, port = authority.rsplit(":", 1) if has_port else (authority, 80)
    try:
        with (
            socket.create_connection((host.strip("[]").encode(), int(port)), timeout) as sock,
            sock.makefile("rb") as response,
        ):
            sock.sendall(f"GET /{path} HTTP/1.0\r\nHost: {authority}\r\n\r\n".encode())
            return read_body(response).decode().strip()
    except OSError as error:
        return f"error: {error}"


def read_body(response):
    """Read an HTTP response and return its body. Raise OSError unless it is complete and has status 200."""
    status = response.readline()
    if status.split()[1:2] != [b"200"]:
        raise OSError(f"unexpected status line {status!r}")
    length = None
    while (line := response.readline()).strip():
        name, _, value = line.partition(b":")
        if name.lower() == b"content-length":
            length = int(value)
    body = response.read(length)
    if not line or length not in {None, len(body)}:
        raise OSError("incomplete response")
    return body


def get(*urls):
    return [fetch(url) for url in urls]


def knock(timeout, *urls):
    """Return the response to each URL, or null if the request fails within `timeout` seconds."""
    answers = [fetch(url, float(timeout)) for url in urls]
    return [None if answer.startswith("error") else answer for answer in answers]


def connect(host, port):
    """Print whether a TCP connection to the address succeeds."""
    try:
        socket.create_connection((host, int(port)), TIMEOUT_SECONDS).close()
    except OSError:
        print_json(False)
    else:
        print_json(True)


def spread(url, count):
    """Send `count` requests, each on a new connection, and return how often each response occurred."""
    return dict(Counter(fetch(url) for _ in range(int(count))))


def steady(url, pause):
    """Send requests, each on a new connection, until stdin is closed.

    Print the first response immediately. At the end, print the failures and the count of each response.
    """
    failed = []
    answers = Counter()
    os.set_blocking(0, False)
    while not stdin_closed():
        answer = fetch(url)
        if not failed and not answers:
            print_json(answer)
        if answer.startswith("error"):
            failed.append([time.time(), answer])
        else:
            answers[answer] += 1
        time.sleep(float(pause))
    print_json({"failed": failed, "answers": answers})


def hold(host, port, pause):
    """Use one connection to an echo server until stdin is closed, and print the echoed line count."""
    lines = 0
    os.set_blocking(0, False)
    with socket.create_connection((host, int(port)), TIMEOUT_SECONDS) as sock, sock.makefile("rwb") as stream:
        print_json("connected")
        try:
            while not stdin_closed():
                stream.write(b"%d\n" % lines)
                stream.flush()
                if stream.readline() != b"%d\n" % lines:
                    return print_json({"lines": lines, "error": "the server echoed a different line"})
                lines += 1
                time.sleep(float(pause))
        except OSError as error:
            return print_json({"lines": lines, "error": str(error)})
    return print_json({"lines": lines, "error": None})


def stdin_closed():
    """Return whether the parent process has closed stdin."""
    try:
        return os.read(0, 1) == b""
    except BlockingIOError:
        return False


def datagrams(host, port, count):
    """Send `count` datagrams, each from a new port, and print how often each response occurred."""
    answers = Counter()
    # The sockets stay open, because the kernel could otherwise select a port twice.
    with contextlib.ExitStack() as sockets:
        for _ in range(int(count)):
            sock = sockets.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
            sock.settimeout(TIMEOUT_SECONDS)
            sock.connect((host, int(port)))
            try:
                sock.send(b"who?")
                answers[sock.recv(100).decode()] += 1
            except OSError as error:
                answers[f"error: {error}"] += 1
    print_json(answers)


def serve_datagrams(port, answer):
    """Reply to every datagram until the process is killed."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("", int(port)))
        print_json("listening")
        while True:
            _, sender = sock.recvfrom(100)
            with contextlib.suppress(OSError):
                sock.sendto(answer.encode(), sender)


DATA = 0
INIT = 1
INIT_ACK = 2
SACK = 3
COOKIE_ECHO = 10
COOKIE_ACK = 11
"""SCTP chunk types (RFC 9260, section 3.2)."""
TAG = 0x5EED
COOKIE = b"a cookie"
FIRST_TSN = 7


def associate(host, port, count, first_source_port):
    """Open `count` SCTP associations, and print how often each response occurred.

    The packets are built by hand, because the kernel may not support SCTP sockets. The associations stay
    open, so each call needs its own source ports. Otherwise, its packets count as an established connection.
    """
    answers = Counter()
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_SCTP) as sock:
        sock.connect((host, 0))
        for number in range(int(count)):
            answers[exchange_sctp_message(sock, int(first_source_port) + number, int(port))] += 1
    print_json(answers)


def exchange_sctp_message(sock, local_port, port):
    """Open one SCTP association (RFC 9260, section 5.1), and exchange one message each way.

    Returns:
        The peer's message, or a description of the chunk or acknowledgment that was missing.
    """
    steps = (
        (INIT, struct.pack(">IIHHI", TAG, 65536, 1, 1, FIRST_TSN), {INIT_ACK}),
        (COOKIE_ECHO, COOKIE, {COOKIE_ACK}),
        (DATA, struct.pack(">IHHI", FIRST_TSN, 0, 0, 0) + b"who?", {SACK, DATA}),
    )
    peer_tag = 0
    received = {}
    for kind, value, expected in steps:
        sock.send(packet(local_port, port, peer_tag, kind, value))
        received = receive_chunks(sock, (port, local_port), expected)
        if missing := expected - received.keys():
            return f"no chunk {sorted(missing)}"
        if INIT_ACK in received:
            (peer_tag,) = struct.unpack(">I", received[INIT_ACK][:4])
    (acknowledged,) = struct.unpack(">I", received[SACK][:4])
    if acknowledged != FIRST_TSN:
        return f"message {acknowledged} acknowledged, not {FIRST_TSN}"
    (peer_tsn,) = struct.unpack(">I", received[DATA][:4])
    sock.send(packet(local_port, port, peer_tag, SACK, struct.pack(">IIHH", peer_tsn, 65536, 0, 0)))
    return received[DATA][12:].rstrip(b"\0").decode()


def receive_chunks(sock, ports, expected):
    """Receive chunks of the expected types between two ports, and return their values by type.

    Chunks that do not arrive before the timeout are left out.
    """
    deadline = time.monotonic() + TIMEOUT_SECONDS
    received = {}
    while expected - received.keys() and (left := deadline - time.monotonic()) > 0:
        sock.settimeout(left)
        try:
            data = sock.recv(4096)
        except OSError:
            break
        source, target, kind, value = parse_packet(data)
        if (source, target) == ports and kind in expected:
            received[kind] = value
    return received


def serve_associations(port, answer):
    """Act as the server for `associate` until the process is killed."""
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_SCTP) as sock:
        print_json("listening")
        while True:
            data, sender = sock.recvfrom(4096)
            source, target, kind, value = parse_packet(data)
            if target != int(port):
                continue
            for reply, body in replies(kind, value, answer.encode()):
                # This is the tag from the INIT chunk. `associate` always uses the same one.
                sock.sendto(packet(target, source, TAG, reply, body), (sender[0], 0))


def replies(kind, value, answer):
    if kind == INIT:
        yield INIT_ACK, struct.pack(">IIHHI", TAG, 65536, 1, 1, 1) + struct.pack(">HH", 7, 12) + COOKIE
    elif kind == COOKIE_ECHO and value == COOKIE:
        yield COOKIE_ACK, b""
    elif kind == DATA and value[12:] == b"who?":
        (number,) = struct.unpack(">I", value[:4])
        yield SACK, struct.pack(">IIHH", number, 65536, 0, 0)
        yield DATA, struct.pack(">IHHI", 1, 0, 0, 0) + answer


def parse_packet(data):
    """Return the ports of an SCTP packet in IPv4, and the type and value of its first chunk."""
    data = data[(data[0] & 15) * 4 :]
    source, target = struct.unpack(">HH", data[:4])
    kind, _, length = struct.unpack(">BBH", data[12:16])
    return source, target, kind, data[16 : 12 + length]


def packet(source, target, tag, kind, value):
    """Build an SCTP packet with one chunk. A DATA chunk carries a complete message."""
    flags = 3 if kind == DATA else 0
    chunk = struct.pack(">BBH", kind, flags, 4 + len(value)) + value + b"\0" * (-len(value) % 4)
    bare = struct.pack(">HHII", source, target, tag, 0) + chunk
    return bare[:8] + struct.pack("<I", crc32c(bare)) + bare[12:]


def crc32c(data):
    """Compute the SCTP checksum (RFC 9260, appendix A)."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def resolve(server, *names):
    """Return the sorted DNS records for each query, given as `name` (type A) or `TYPE:name`."""
    return [query_dns(server, name) for name in names]


def query_dns(server, question):
    kind, _, name = question.rpartition(":")
    number = TYPES[kind]
    labels = b"".join(bytes([len(part)]) + part.encode() for part in name.split("."))
    query = struct.pack(">6H", 7, 0x100, 1, 0, 0, 0) + labels + b"\0" + struct.pack(">2H", number, 1)
    family = socket.AF_INET6 if ":" in server else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.settimeout(TIMEOUT_SECONDS)
        sock.sendto(query, (server, 53))
        try:
            reply = sock.recv(4096)
        except OSError as error:
            return f"error: {error}"
    _, flags, _, answers, _, _ = struct.unpack(">6H", reply[:12])
    if flags & 15:
        return {3: "NXDOMAIN"}.get(flags & 15, f"rcode {flags & 15}")
    at = len(query)
    found = []
    for _ in range(answers):
        _, at = read_name(reply, at)
        (length,) = struct.unpack(">H", reply[at + 8 : at + 10])
        data = at + 10
        at = at + 10 + length
        if number == A:
            found.append(socket.inet_ntoa(reply[data:at]))
        elif number == AAAA:
            found.append(socket.inet_ntop(socket.AF_INET6, reply[data : data + 16]))
        elif number == SRV:
            found.append(
                f"{struct.unpack('>H', reply[data + 4 : data + 6])[0]} {read_name(reply, data + 6)[0]}"
            )
        else:
            found.append(read_name(reply, data)[0])
    return sorted(found)


def overtake(server, slow, *names):
    """Query `slow`, and query the other names while that query is pending.

    Print the result for `slow`, and the other results that arrived before it.
    """
    ended = threading.Event()
    answers = []

    def wait():
        answers.append(query_dns(server, slow))
        ended.set()

    waiting = threading.Thread(target=wait)
    waiting.start()
    # Give the slow query time to be sent.
    time.sleep(0.2)
    before = [answer for name in names for answer in [query_dns(server, name)] if not ended.is_set()]
    waiting.join()
    print_json({"slow": answers[0], "before": before})


def serve_names(port, address):
    """Answer every DNS query with this IPv4 address and a TTL of one second, until killed."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("", int(port)))
        print_json("listening")
        while True:
            query, sender = sock.recvfrom(512)
            (_, end) = read_name(query, 12)
            head = query[:2] + struct.pack(">5H", 0x8180, 1, 1, 0, 0)
            record = struct.pack(">3HIH", 0xC00C, A, 1, 1, 4) + socket.inet_aton(address)
            sock.sendto(head + query[12 : end + 4] + record, sender)


def read_name(message, at):
    labels = []
    end = None
    while message[at]:
        if message[at] >= 0xC0:
            end = end or at + 2
            at = struct.unpack(">H", message[at : at + 2])[0] & 0x3FFF
            continue
        labels.append(message[at + 1 : at + 1 + message[at]].decode())
        at += 1 + message[at]
    return ".".join(labels), end or at + 1


def print_json(answer):
    sys.stdout.write(json.dumps(answer) + "\n")
    sys.stdout.flush()


QUERIES = {function.__name__: function for function in (get, knock, spread, resolve)}
"""The actions that return their result, so that they can also run in a thread of the test process."""
ACTIONS = QUERIES | {
    function.__name__: function
    for function in (
        connect,
        steady,
        hold,
        datagrams,
        serve_datagrams,
        associate,
        serve_associations,
        overtake,
        serve_names,
    )
}

if __name__ == "__main__":
    result = ACTIONS[sys.argv[1]](*sys.argv[2:])
    if sys.argv[1] in QUERIES:
        print_json(result)
