"""Builds seeds in the formats of Consul's files. The targets fill in the checksums."""

import gzip
import hashlib
import io
import json
import struct
import tarfile

PAGE_BYTES = 512
ID = "aaaaaaaa-1111-4111-8111-111111111111"
CHECK = {"Node": "n1", "CheckID": "alive", "Status": "passing", "ServiceID": "web"}
NODE = {"ID": ID, "Node": "n1", "Address": "10.0.0.1", "Service": {"Service": "web", "Port": 80}, "Check": CHECK}
KEY = {"Key": "a", "Value": b"value", "Session": ID, "CreateIndex": 1, "ModifyIndex": 2}
SESSION = {"ID": ID, "Node": "n1", "TTL": "10s"}
QUERY = {"ID": ID, "Name": "near", "Service": {"Service": "web"}}
TOKEN = {"AccessorID": ID, "SecretID": "secret", "AuthMethod": "login"}
POLICY = {"ID": ID, "Name": "name", "Rules": ""}
METHOD = {"Name": "login", "Type": "jwt", "Config": {"BoundIssuer": "issuer"}}
RULE = {"ID": ID, "AuthMethod": "login"}
ROOT = {"RootCert": "root", "Active": True}
PARTS = {"ChunkMap": {7: [{"OpNum": 7, "Term": 2, "Data": b"\2"}, None]}}
# Both tables are by type byte.
RECORDS = {
    2: KEY,
    3: SESSION,
    7: QUERY,
    9: {"MinQuorum": 3},
    13: ROOT,
    14: {"RootCert": "root", "PrivateKey": "key"},
    16: {"Key": "acl-token-bootstrap", "Value": 1},
    17: TOKEN,
    19: POLICY,
    23: POLICY,
    25: RULE,
    27: METHOD,
    29: PARTS,
}
COMMANDS = {
    1: {"Node": "n1", "ServiceID": "web"},
    2: {"Op": "set", "DirEnt": KEY},
    3: {"Op": "create", "Session": SESSION},
    4: {"Op": "delete", "ACL": {"ID": "secret"}},
    7: {"Op": "create", "Query": QUERY},
    8: {"Ops": [{"KV": {"Verb": "cas", "DirEnt": KEY}}, {"Check": {"Verb": "set", "Check": CHECK}}]},
    9: {"CAS": True, "Config": {"MinQuorum": 3}},
    11: {"Token": TOKEN, "ResetIndex": 0},
    13: {"Op": "set-roots", "Index": 0, "Roots": [ROOT]},
    17: {"Tokens": [TOKEN]},
    19: {"Policies": [POLICY]},
    25: {"BindingRules": [RULE]},
    27: {"AuthMethods": [METHOD]},
    28: {"AuthMethodNames": ["login"]},
}


def pack(value):
    """Encodes a value as MessagePack. Numbers are below 128, and collections have under 16 items."""
    if value is None or isinstance(value, bool):
        return {None: b"\xc0", False: b"\xc2", True: b"\xc3"}[value]
    if isinstance(value, int):
        return bytes([value])
    if isinstance(value, list):
        return bytes([0x90 + len(value)]) + b"".join(map(pack, value))
    if isinstance(value, dict):
        return bytes([0x80 + len(value)]) + b"".join(pack(key) + pack(item) for key, item in value.items())
    data = value.encode() if isinstance(value, str) else value
    return (bytes([0xA0 + len(data)]) if len(data) < 32 else struct.pack(">BH", 0xDA, len(data))) + data


def logs():
    """Yields logs that register a node and then have a command, whole or in two parts."""

    def entry(index, data, extensions=b""):
        return {"Index": index, "Term": 2, "Type": 0, "Data": data, "Extensions": extensions}

    first = entry(1, b"\0" + pack(NODE))
    yield [first, entry(2, pack({"Servers": [{"Suffrage": 0}]})) | {"Type": 5}]
    for type_byte, body in COMMANDS.items():
        command = bytes([type_byte]) + pack(body)
        yield [first, entry(2, command)]
        yield [first, entry(2, command[:9], b"\x08\7\x10\0\x18\2"), entry(3, command[9:], b"\x08\7\x10\1\x18\2")]


def leaf(number, pairs):
    elements, data = b"", b""
    for position, (key, value) in enumerate(pairs):
        elements += struct.pack("<4I", 0, (len(pairs) - position) * 16 + len(data), len(key), len(value))
        data += key + value
    overflow = (16 + len(elements + data) - 1) // PAGE_BYTES
    return struct.pack("<QHHI", number, 2, len(pairs), overflow) + elements + data


def bolt_file(pages):
    """Returns a file with one meta page, and then `pages`. The first of those is the root."""
    body = b"".join(page + bytes(-len(page) % PAGE_BYTES) for page in pages)
    meta = struct.pack("<16x4I6Q", 0xED0CDAED, 2, PAGE_BYTES, 0, 1, 0, 0, 1 + len(body) // PAGE_BYTES, 1, 0)
    return meta.ljust(PAGE_BYTES, b"\0") + body


def bolt():
    for log in logs():
        pairs = [(struct.pack(">Q", entry["Index"]), pack(entry)) for entry in log]
        yield bolt_file([leaf(1, [(b"logs", bytes(16) + leaf(0, pairs))])])
        root = leaf(1, [(b"logs", struct.pack("<2Q", 2, 0))])
        branch = struct.pack("<QHHI8xQ8xQ", 2, 1, 2, 0, 3, 4)
        yield bolt_file([root, branch, leaf(3, pairs[:1]), leaf(4, pairs[1:])])


def varint(number):
    return bytes([number]) if number < 128 else bytes([number % 128 + 128]) + varint(number // 128)


def wal():
    for log in logs():
        segment = struct.pack("<4Q", 0x58EB6B0D, 1, 0, 1)
        for entry in log:
            payload = bytes([entry["Index"], entry["Term"], entry["Type"]])
            payload += b"".join(varint(len(entry[key])) + entry[key] for key in ["Data", "Extensions"])
            segment += struct.pack("<2I", 1, len(payload)) + payload + bytes(-len(payload) % 8)
            segment += struct.pack("<2I", 3, 1)
        for last in [0, len(log)]:
            listed = {"Segments": [{"ID": 0, "BaseIndex": 1, "MinIndex": 1, "MaxIndex": last, "Codec": 1}]}
            bucket = bytes(16) + leaf(0, [(b"m", json.dumps(listed).encode())])
            yield bolt_file([leaf(1, [(b"wal-meta", bucket)])]) + segment


def archive():
    start = pack({"LastIndex": 100}) + b"\0" + pack(NODE)
    records = [bytes([type_byte]) + pack(body) for type_byte, body in RECORDS.items()]
    for record in [*records, b"".join(records)]:
        yield b"s" + start + record
    files = {"meta.json": b'{"Term": 2, "Index": 100}', "state.bin": start}
    sums = "".join(f"{hashlib.sha256(content).hexdigest()}  {name}\n" for name, content in files.items())
    tar = io.BytesIO()
    with tarfile.open(fileobj=tar, mode="w", format=tarfile.USTAR_FORMAT) as writer:
        for name, content in (files | {"SHA256SUMS": sums.encode()}).items():
            header = tarfile.TarInfo(name)
            header.size = len(content)
            writer.addfile(header, io.BytesIO(content))
    # Each file has two blocks, and one more ends the archive.
    blocks = tar.getvalue()[: 7 * 512]
    yield b"t" + blocks
    yield b"g" + gzip.compress(blocks, mtime=0)


TARGETS = dict(archive=archive, bolt=bolt, wal=wal)
