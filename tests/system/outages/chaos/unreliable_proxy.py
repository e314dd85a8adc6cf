"""An MQTT proxy between a node and its broker that drops, duplicates and delays messages.

The arguments are the server's `tls` folder, the agent's `tls` folder and a random seed. The proxy uses the
keys of both sides. It prints its message counts when standard input is closed.
"""

import asyncio
import random
import ssl
import sys
from collections import Counter
from contextlib import closing, suppress

PORT = 18883
PUBLISH = 0x30
QOS_1 = 0x02
PUBACK = b"\x40\x02"


async def read_packet(reader):
    first = (await reader.readexactly(1))[0]
    length = 0
    for shift in range(0, 28, 7):
        (byte,) = await reader.readexactly(1)
        length |= (byte & 127) << shift
        if byte < 128:
            break
    return first, await reader.readexactly(length)


def packet(first, body):
    head = [first]
    length = len(body)
    while length > 127:
        head.append(length & 127 | 128)
        length >>= 7
    return bytes([*head, length]) + body


async def forward(source, sink, rng, counts):
    """Forward MQTT packets in one direction, and drop, duplicate or delay some of them."""
    with closing(sink), suppress(OSError, asyncio.IncompleteReadError):
        while True:
            first, body = await read_packet(source[0])
            delays = [0]
            if first == PUBLISH | QOS_1:
                # Acknowledge the message here and forward it with QoS 0, so that MQTT does not retransmit it.
                end = 2 + int.from_bytes(body[:2])
                source[1].write(PUBACK + body[end : end + 2])
                first = PUBLISH
                body = body[:end] + body[end + 2 :]
                delay_seconds = rng.uniform(0.1, 3)
                outcome, delays = rng.choice(
                    [
                        ("dropped", []),
                        ("doubled", [0, delay_seconds]),
                        ("delayed", [delay_seconds]),
                        *[("passed", [0])] * 7,
                    ]
                )
                counts[outcome] += 1
            for delay in delays:
                asyncio.get_running_loop().call_later(delay, sink.write, packet(first, body))


async def main(server, agent, seed):
    server_context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server_context.load_cert_chain(f"{server}/broker.crt", f"{server}/broker.key")
    client_context = ssl.create_default_context(cafile=f"{agent}/broker-ca.crt")
    client_context.load_cert_chain(f"{agent}/broker-client.crt", f"{agent}/node.key")
    rng = random.Random(seed)
    counts = Counter()

    async def serve(*board):
        with closing(board[1]), suppress(OSError, asyncio.CancelledError):
            broker = await asyncio.open_connection("127.0.0.1", 8883, ssl=client_context)
            await asyncio.gather(
                forward(board, broker[1], rng, counts), forward(broker, board[1], rng, counts)
            )

    await asyncio.start_server(serve, port=PORT, ssl=server_context)
    await asyncio.to_thread(sys.stdin.read)
    print(", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items())))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
