"""Seeded alterations of bytes and entries, for the native parsers."""

from random import Random
from zlib import crc32

from long_runs import scaled
from xxhash import xxh3_128_digest

from rewind_cluster.entry import HEADER_BYTES, SPLIT_FORMAT

PARSER_SEEDS = range(scaled(1))
# The first bytes of msgpack values, most of which announce a length.
MARKERS = bytes.fromhex("00 01 7f 80 90 91 94 98 9f a0 bf c0 c4 c5 c6 cc cd ce cf d0 d9 da dc dd de ff")
TRAILER_END_BYTES = 24


def altered(data: bytes, chance: Random) -> bytes:
    """Return bytes that were cut, or in which a few places were changed, removed, repeated or given a false length."""
    for _ in range(chance.choice([1, 1, 1, 2, 4])):
        place, size = chance.randint(0, len(data)), chance.choice([1, 1, 2, 4, 8, 30])
        rest, marker = data[place:], bytes([chance.choice(MARKERS)])
        endings = [
            b"",
            rest[size:],
            rest[:size] + rest,
            marker + rest,
            marker + rest[1:],
            marker + b"\xff" * size + rest[size + 1 :],
            bytes((byte + chance.choice([-1, 1])) % 256 for byte in rest[:1]) + rest[1:],
            chance.randbytes(size) + rest[size:],
        ]
        data = data[:place] + chance.choice(endings)
    return data


def altered_entry(data: bytes, chance: Random) -> bytes:
    """Return an altered entry. Most have a valid length and checksums, so that the parsers of the body are reached."""
    kept = chance.choice([0, HEADER_BYTES, HEADER_BYTES])
    data = data[:kept] + altered(data[kept:], chance)
    if len(data) < HEADER_BYTES or chance.random() < 0.1:
        return data
    body = data[HEADER_BYTES:]
    if data[1] == SPLIT_FORMAT:
        trailer_bytes = TRAILER_END_BYTES + 4 * int.from_bytes(body[-TRAILER_END_BYTES:][:4])
        body = body[:-4] + crc32(body[-trailer_bytes:-4]).to_bytes(4)
    digest = xxh3_128_digest(body)
    header = data[:36] + len(body).to_bytes(4) + data[40:48] + digest + data[64:80] + digest[:4]
    return header + crc32(header).to_bytes(4) + body
