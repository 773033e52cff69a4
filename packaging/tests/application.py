#!/usr/bin/env python3
"""An application on this host. Until it is killed, it writes a new key, reads it back, and resolves a service, five times a second.

usage: application.py TOKEN_FILE

Prints "wrote KEY" for each acknowledged write, and "FAILED key|name: REASON". It reads the token again for each request.
"""

import functools
import itertools
import pathlib
import socket
import struct
import sys
import time
import urllib.request
from collections.abc import Callable

NAME = b"\x03web\x07service\x06consul\x00"
TIMEOUT_S = 30
# Ignores the proxies in the environment.
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def request(method: str, path: str, body: bytes | None = None) -> bytes:
    headers = {"X-Consul-Token": pathlib.Path(sys.argv[1]).read_text(encoding="ascii").strip()}
    with OPENER.open(urllib.request.Request(f"http://127.0.0.1:8500{path}", body, headers, method=method), timeout=TIMEOUT_S) as response:
        return bytes(response.read())


def write_and_read(key: str) -> None:
    request("PUT", f"/v1/kv/{key}", key.encode())
    print(f"wrote {key}", flush=True)
    if (value := request("GET", f"/v1/kv/{key}?raw")) != key.encode():
        raise ValueError(f"{key} is {value!r}")


def resolve() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(TIMEOUT_S)
        client.sendto(struct.pack(">6H", 1, 0x100, 1, 0, 0, 0) + NAME + struct.pack(">2H", 1, 1), ("127.0.0.1", 8600))
        _, flags, _, answers = struct.unpack_from(">4H", client.recv(4096))
    if answers == 0:
        raise ValueError(f"no address, code {flags & 15}")


def main() -> None:
    for number in itertools.count():
        actions: dict[str, Callable[[], None]] = {"key": functools.partial(write_and_read, f"app/{number}"), "name": resolve}
        for what, action in actions.items():
            try:
                action()
            except (OSError, ValueError) as error:
                print(f"FAILED {what}: {error} at {time.strftime('%T')}", flush=True)
        time.sleep(0.2)


main()
