"""A network peer that runs in a pod, on a node or on a LAN host until its stdin is closed.

Usage: `netpeer.py NAME PROTOCOL/PORT...`. It needs only the standard library.

The peer sends its name to each client that connects, and then echoes lines. It also connects to other peers
on request. Each line on stdin is a JSON command, and each line on stdout is the JSON result.

- `["reach", {target: [protocol, host, port]}, timeout]` returns the name of the peer that responded for each
  target, or null.
- `["open", target, host, port]` returns the name of the peer that responded, and keeps the connection open.
- `["talk", timeout]` returns, for each open connection, whether it still echoes.
"""

import contextlib
import json
import selectors
import socket
import sys
import threading
import time

SOCKET_TYPES = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
OPEN_TIMEOUT_SECONDS = 30


class Server:
    def __init__(self, name, endpoints):
        self.greeting = f"{name}\n".encode()
        self.selector = selectors.DefaultSelector()
        for endpoint in endpoints:
            protocol, port = endpoint.split("/")
            if protocol == "tcp":
                sock = socket.create_server(("", int(port)))
            else:
                sock = socket.socket(type=socket.SOCK_DGRAM)
                sock.bind(("", int(port)))
            self.watch(sock, self.accept if protocol == "tcp" else self.reply)

    def watch(self, sock, handler):
        sock.setblocking(False)
        self.selector.register(sock, selectors.EVENT_READ, handler)

    def run(self):
        while True:
            for key, _ in self.selector.select():
                with contextlib.suppress(OSError):
                    key.data(key.fileobj)

    def reply(self, sock):
        _, sender = sock.recvfrom(100)
        sock.sendto(self.greeting, sender)

    def accept(self, listener):
        sock, _ = listener.accept()
        self.watch(sock, self.echo)
        sock.send(self.greeting)

    def echo(self, sock):
        with contextlib.suppress(OSError):
            if data := sock.recv(100):
                sock.send(data)
                return
        self.selector.unregister(sock)
        sock.close()


class Client:
    def __init__(self):
        self.connections = {}

    def reach(self, targets, timeout):
        answers = dict.fromkeys(targets)
        with selectors.DefaultSelector() as selector, contextlib.ExitStack() as stack:
            for target, (protocol, host, port) in targets.items():
                sock = stack.enter_context(socket.socket(type=SOCKET_TYPES[protocol] | socket.SOCK_NONBLOCK))
                with contextlib.suppress(OSError):
                    sock.connect_ex((host, port))
                    if protocol == "udp":
                        sock.send(b"who?")
                    selector.register(sock, selectors.EVENT_READ, target)
            deadline = time.monotonic() + timeout
            while selector.get_map() and (events := selector.select(deadline - time.monotonic())):
                for key, _ in events:
                    selector.unregister(key.fileobj)
                    with contextlib.suppress(OSError):
                        answers[key.data] = key.fileobj.recv(100).decode().strip()
        return answers

    def open(self, target, host, port):
        self.connections[target] = socket.create_connection((host, port), OPEN_TIMEOUT_SECONDS)
        return self.connections[target].recv(100).decode().strip()

    def talk(self, timeout):
        return {target: is_echoing(sock, timeout) for target, sock in self.connections.items()}


def is_echoing(sock, timeout):
    sock.settimeout(timeout)
    try:
        sock.sendall(b"still there?\n")
        return sock.recv(100) == b"still there?\n"
    except OSError:
        return False


def main(name, *endpoints):
    threading.Thread(target=Server(name, endpoints).run, daemon=True).start()
    print_json("listening")
    client = Client()
    commands = {"reach": client.reach, "open": client.open, "talk": client.talk}
    for line in sys.stdin:
        command, *arguments = json.loads(line)
        print_json(commands[command](*arguments))


def print_json(answer):
    sys.stdout.write(json.dumps(answer) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main(*sys.argv[1:])
