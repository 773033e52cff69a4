"""Small clients for HTTP and DNS. `http.client` would take more processor time than the servers."""

import socket
import struct

from frame.cluster import PATIENCE_S

from .request import Reply

TYPES = {"A": 1, "NS": 2, "CNAME": 5, "SOA": 6, "PTR": 12, "TXT": 16, "AAAA": 28, "SRV": 33, "OPT": 41, "ANY": 255}
TYPE_NAMES = {number: name for name, number in TYPES.items()}
FLAGS = {"AA": 0x400, "TC": 0x200, "RD": 0x100, "RA": 0x80}


class Http:
    """One connection that is kept alive."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_S)
        self.stream = self.socket.makefile("rb")

    def ask(self, method: str, path: str, token: str, body: str) -> tuple[int, dict[str, str], str]:
        """Returns the status, the headers and the body, with one character for each byte."""
        head = f"{method} /v1/{path} HTTP/1.1\r\nHost: localhost\r\nX-Consul-Token: {token}\r\nContent-Length: {len(body)}"
        self.socket.sendall(f"{head}\r\n\r\n{body}".encode("ascii"))
        first = self.stream.readline()
        if not first:
            raise ConnectionError(f"no response to {method} {path} {body}")
        headers = {}
        while line := self.stream.readline().rstrip():
            name, _, value = line.decode().partition(":")
            headers[name.lower()] = value.strip()
        content = self.chunks() if "transfer-encoding" in headers else self.stream.read(int(headers["content-length"]))
        return int(first.split()[1]), headers, content.decode("latin-1")

    def chunks(self) -> bytes:
        content = b""
        while size := int(self.stream.readline(), 16):
            content += self.stream.read(size + 2)[:size]
        self.stream.readline()
        return content

    def close(self) -> None:
        self.stream.close()
        self.socket.close()


class Dns:
    """Queries over UDP, with EDNS so that no reply is truncated."""

    def __init__(self, port: int) -> None:
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.settimeout(PATIENCE_S)
        self.socket.connect(("127.0.0.1", port))

    def ask(self, name: str, kind: str) -> Reply:
        labels = b"".join(bytes([len(label)]) + label for label in name.encode().split(b"."))
        query = struct.pack("!6H", 1, FLAGS["RD"], 1, 0, 0, 1) + labels + struct.pack("!BHH", 0, TYPES[kind], 1)
        self.socket.send(query + struct.pack("!BHHIH", 0, TYPES["OPT"], 4096, 0, 0))
        message = self.socket.recv(4096)
        _, flags, _, *counts = struct.unpack_from("!6H", message)
        at, sections = len(query), {}
        for section, count in zip(("answer", "authority", "additional"), counts, strict=True):
            records = []
            for _ in range(count):
                record, at = record_at(message, at)
                records.append(record)
            # Both products shuffle the records.
            sections[section] = sorted(records)
        return Reply(flags & 0xF, {flag: "set" for flag, bit in FLAGS.items() if flags & bit}, sections)

    def close(self) -> None:
        self.socket.close()


def name_at(message: bytes, at: int) -> tuple[str, int]:
    """Returns a name and the position after it."""
    size = message[at]
    if size == 0:
        return "", at + 1
    if size >= 0xC0:
        return name_at(message, (size & 0x3F) << 8 | message[at + 1])[0], at + 2
    rest, end = name_at(message, at + 1 + size)
    return f"{message[at + 1 : at + 1 + size].decode()}.{rest}", end


def record_at(message: bytes, at: int) -> tuple[str, int]:
    """Returns a record as text, and the position after it."""
    owner, at = name_at(message, at)
    number, _, ttl, size = struct.unpack_from("!HHIH", message, at)
    at, kind = at + 10, TYPE_NAMES[number]
    data = message[at : at + size]
    match kind:
        case "A" | "AAAA":
            text = socket.inet_ntop(socket.AF_INET if kind == "A" else socket.AF_INET6, data)
        case "CNAME" | "NS" | "PTR":
            text = name_at(message, at)[0]
        case "SRV":
            text = f"{struct.unpack_from('!3H', data)} {name_at(message, at + 6)[0]}"
        case "SOA":
            # The serial number is the time of day.
            text = f"{name_at(message, at)[0]} {struct.unpack('!4I', data[-16:])}"
        case _:
            text = repr(data[1:].decode())
    return f"{kind} {owner} {ttl} {text}", at + size
