"""
Stands between a board and its broker, with the keys of both, and drops, doubles and delays messages.

Arguments: the server's and the agent's `tls` folder, and a seed. It prints its counts when its input ends.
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


async def carry(source, sink, dice, counts):
    with closing(sink), suppress(OSError, asyncio.IncompleteReadError):
        while True:
            first, body = await read_packet(source[0])
            delays = [0]
            if first == PUBLISH | QOS_1:
                # Acknowledged here, and passed on without that need: MQTT mends nothing.
                end = 2 + int.from_bytes(body[:2])
                source[1].write(PUBACK + body[end : end + 2])
                first = PUBLISH
                body = body[:end] + body[end + 2 :]
                late = dice.uniform(0.1, 3)
                fate, delays = dice.choice(
                    [("dropped", []), ("doubled", [0, late]), ("delayed", [late]), *[("passed", [0])] * 7]
                )
                counts[fate] += 1
            for delay in delays:
                asyncio.get_running_loop().call_later(delay, sink.write, packet(first, body))


async def main(server, agent, seed):
    as_broker = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    as_broker.load_cert_chain(f"{server}/broker.crt", f"{server}/broker.key")
    as_board = ssl.create_default_context(cafile=f"{agent}/broker-ca.crt")
    as_board.load_cert_chain(f"{agent}/broker-client.crt", f"{agent}/node.key")
    dice = random.Random(seed)
    counts = Counter()

    async def serve(*board):
        with closing(board[1]), suppress(OSError, asyncio.CancelledError):
            broker = await asyncio.open_connection("127.0.0.1", 8883, ssl=as_board)
            await asyncio.gather(carry(board, broker[1], dice, counts), carry(broker, board[1], dice, counts))

    await asyncio.start_server(serve, port=PORT, ssl=as_broker)
    await asyncio.to_thread(sys.stdin.read)
    print(", ".join(f"{count} {fate}" for fate, count in sorted(counts.items())))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
