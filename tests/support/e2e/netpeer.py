"""A network peer that runs in a pod, on a node or on a LAN host until its stdin is closed.

Usage: `netpeer.py NAME PROTOCOL/PORT...`. It needs only the standard library.

The peer sends its name to each client that connects, and then echoes lines. It also connects to other peers
on request. Each line on stdin is a JSON command, and each line on stdout is the JSON result.

- `["reach", {target: [protocol, host, port]}, timeout]` returns the name of the peer that responded for each
  target, or null.
- `["open", target, host, port]` returns the name of the peer that responded, and keeps the connection open.
- `["talk", timeout]` returns, for each open connection, whether it still echoes.
"""

import asyncio
import contextlib
import json
import sys


class Echo(asyncio.DatagramProtocol):
    def __init__(self, name):
        self.name = name.encode()

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, sender):
        del data
        self.transport.sendto(self.name, sender)


class UdpClient(asyncio.DatagramProtocol):
    def __init__(self):
        self.answer = asyncio.get_running_loop().create_future()

    def datagram_received(self, data, sender):
        del sender
        if not self.answer.done():
            self.answer.set_result(data)

    def error_received(self, error):
        if not self.answer.done():
            self.answer.set_exception(error)


class Peer:
    def __init__(self, name):
        self.name = name
        self.connections = {}
        self.serving = set()

    async def listen(self, endpoints):
        for endpoint in endpoints:
            protocol, port = endpoint.split("/")
            if protocol == "tcp":
                await asyncio.start_server(self.serve, "0.0.0.0", int(port))
            else:
                loop = asyncio.get_running_loop()
                await loop.create_datagram_endpoint(lambda: Echo(self.name), ("0.0.0.0", int(port)))

    async def serve(self, reader, writer):
        self.serving.add(asyncio.current_task())
        with contextlib.suppress(OSError):
            writer.write(self.name.encode() + b"\n")
            while line := await reader.readline():
                writer.write(line)
        writer.close()
        self.serving.discard(asyncio.current_task())

    async def reach(self, targets, timeout):
        answers = await asyncio.gather(*(self.query(endpoint, timeout) for endpoint in targets.values()))
        return dict(zip(targets, answers, strict=True))

    async def query(self, endpoint, timeout):
        protocol, host, port = endpoint
        try:
            async with asyncio.timeout(timeout):
                return await (query_tcp if protocol == "tcp" else query_udp)(host, port)
        except OSError:  # This includes TimeoutError.
            return None

    async def open(self, target, host, port):
        reader, writer = await asyncio.open_connection(host, port)
        self.connections[target] = reader, writer
        return (await reader.readline()).decode().strip()

    async def talk(self, timeout):
        return {target: await self.is_echoing(target, timeout) for target in self.connections}

    async def is_echoing(self, target, timeout):
        reader, writer = self.connections[target]
        try:
            async with asyncio.timeout(timeout):
                writer.write(b"still there?\n")
                return await reader.readline() == b"still there?\n"
        except OSError:
            return False


async def query_tcp(host, port):
    reader, writer = await asyncio.open_connection(host, port)
    try:
        return (await reader.readline()).decode().strip()
    finally:
        writer.close()


async def query_udp(host, port):
    loop = asyncio.get_running_loop()
    transport, client = await loop.create_datagram_endpoint(UdpClient, remote_addr=(host, port))
    try:
        transport.sendto(b"who?")
        return (await client.answer).decode()
    finally:
        transport.close()


async def main(name, *endpoints):
    peer = Peer(name)
    await peer.listen(endpoints)
    print_json("listening")
    commands = {"reach": peer.reach, "open": peer.open, "talk": peer.talk}
    while line := await asyncio.to_thread(sys.stdin.readline):
        command, *arguments = json.loads(line)
        print_json(await commands[command](*arguments))


def print_json(answer):
    sys.stdout.write(json.dumps(answer) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
