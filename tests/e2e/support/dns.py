"""A small DNS client. Measurements call it in tight loops, where a library's parser would dominate the time."""

import random
import socket
import struct
from dataclasses import dataclass, field
from typing import NamedTuple

TYPES = {"A": 1, "NS": 2, "CNAME": 5, "SOA": 6, "PTR": 12, "TXT": 16, "AAAA": 28, "SRV": 33, "OPT": 41}
TYPE_NAMES = {code: name for name, code in TYPES.items()}
RCODES = "NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"
EXTENDED_ERROR = 15
HEADER_BYTES = 12
POINTER = 0xC0


class Record(NamedTuple):
    name: str
    type: str
    ttl: int
    value: str


@dataclass
class Answer:
    """A DNS response. `status` is its RCODE and its extended error, if it has one: "SERVFAIL, EDE 22"."""

    status: str
    records: list = field(default_factory=list)
    authority: list = field(default_factory=list)
    additional: list = field(default_factory=list)

    @property
    def values(self):
        return sorted(record.value for record in self.records)


def lookup(server, name, kind="A", edns=True, tcp=False, seconds=40, source="", recursive=False):
    """Sends one query to the (address, port) `server`, once. The status is "timeout" after `seconds`."""
    try:
        return read_answer(exchange(server, encode_query(name, kind, edns, recursive), tcp, seconds, source))
    except TimeoutError:
        return Answer("timeout")


def exchange(server, query, tcp=False, seconds=40, source=""):
    """Sends the bytes of a query from a new port, and returns those of the response."""
    with socket.socket(type=socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM) as channel:
        channel.settimeout(seconds)
        channel.bind((source, 0))
        channel.connect(server)
        if not tcp:
            channel.send(query)
            return channel.recv(65535)
        channel.send(struct.pack(">H", len(query)) + query)
        with channel.makefile("rb") as stream:
            size = int.from_bytes(stream.read(2), "big")
            return stream.read(size)


def encode_query(name, kind="A", edns=False, recursive=False):
    header = struct.pack(">6H", random.getrandbits(16), recursive << 8, 1, 0, 0, edns)
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    question = labels + struct.pack(">xHH", TYPES[kind], 1)
    options = struct.pack(">xHH6x", TYPES["OPT"], 1232) if edns else b""
    return header + question + options


def read_answer(message):
    answer = Answer(RCODES[message[3] & 15])
    _, offset = read_name(message, HEADER_BYTES)
    offset += 4  # The type and the class of the question.
    sections = answer.records, answer.authority, answer.additional
    for section, count in zip(sections, struct.unpack_from(">3H", message, 6)):
        for _ in range(count):
            name, offset = read_name(message, offset)
            code, _, ttl, size = struct.unpack_from(">HHIH", message, offset)
            start = offset + 10
            offset = start + size
            kind = TYPE_NAMES[code]
            if kind == "OPT":
                answer.status += read_extended_error(message, start, offset)
            else:
                section.append(Record(name, kind, ttl, read_value(message, kind, start, offset)))
    return answer


def read_name(message, offset):
    """Returns the name at an offset, and the offset after it."""
    labels = []
    while 0 < message[offset] < POINTER:
        end = offset + 1 + message[offset]
        labels.append(message[offset + 1 : end].decode())
        offset = end
    if message[offset] == 0:
        return ".".join(labels), offset + 1
    target = int.from_bytes(message[offset : offset + 2], "big") & 0x3FFF
    rest, _ = read_name(message, target)
    return ".".join([*labels, rest]).rstrip("."), offset + 2


def read_value(message, kind, start, end):
    """Returns the data of a record as text. Of an SOA record, returns only the first name."""
    if kind in ("A", "AAAA"):
        return socket.inet_ntop(socket.AF_INET if kind == "A" else socket.AF_INET6, message[start:end])
    if kind == "SRV":
        [port] = struct.unpack_from(">H", message, start + 4)
        return f"{read_name(message, start + 6)[0]}:{port}"
    if kind == "TXT":
        return message[start + 1 : end].decode()
    return read_name(message, start)[0]


def read_extended_error(message, offset, end):
    """Returns the suffix of the status for the options of an OPT record (RFC 8914)."""
    while offset < end:
        option, size = struct.unpack_from(">HH", message, offset)
        if option == EXTENDED_ERROR:
            return f", EDE {struct.unpack_from('>H', message, offset + 4)[0]}"
        offset += 4 + size
    return ""
