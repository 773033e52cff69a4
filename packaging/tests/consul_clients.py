#!/usr/bin/env python3
"""Clients of Consul on several hosts. They are never reconfigured, and run until they are killed.

usage: consul_clients.py DIRECTORY TOKEN NAMESPACE...

Each network namespace is a host, and ends with its number. With READERS, that many clients on each host also read as most applications
do, without `consistent`, and every wrong response is a fault. The clients append to files in the directory:
  written     each key whose write was acknowledged
  faults      "KIND: WHAT" for each broken promise
  pauses      "write|dns HOST SECONDS END" for each time that a client had to wait
  progress    "NAME" for each round of a client; "write HOST" and "dns HOST" for each success
"""

import base64
import ctypes
import http.client
import itertools
import json
import os
import pathlib
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

DIRECTORY, TOKEN = pathlib.Path(sys.argv[1]), sys.argv[2]
NAMESPACES = {int(name.rpartition("-")[2]): name for name in sys.argv[3:]}
HOSTS = list(NAMESPACES)
READERS = int(os.environ.get("READERS", "0"))
NOERROR, NXDOMAIN = 0, 3
NAME = b"\x03web\x07service\x04fra1\x06consul\x00"
# A holder trusts its lock for this long after it has seen it. The lock delay and the TTL are longer.
TRUST_S = 10
# By key: the session that relies on the lock, and until when.
claims: dict[str, tuple[str, float]] = {}
fencing_tokens: dict[str, int] = {}
# By host: the last key whose write was acknowledged.
last_written: dict[int, str] = {}


class Failed(Exception):
    """A request has no result. Clients repeat it."""


def note(file: str, line: str) -> None:
    with (DIRECTORY / file).open("a") as out:
        out.write(f"{line}\n")


def enter(host: int) -> None:
    """Moves this thread to a host."""
    with open(f"/run/netns/{NAMESPACES[host]}", "rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
            sys.exit(os.strerror(ctypes.get_errno()))


def ask(method: str, path: str, body: str = "") -> tuple[Any, int]:
    """Returns the response, which is None for status 404, and its index."""
    connection = http.client.HTTPConnection("127.0.0.1", 8500, timeout=5)
    try:
        connection.request(method, f"/v1/{path}", body, {"X-Consul-Token": TOKEN})
        response = connection.getresponse()
        text = response.read()
    except (OSError, http.client.HTTPException) as error:
        raise Failed from error
    finally:
        connection.close()
    if response.status not in (200, 404):
        raise Failed
    return json.loads(text) if response.status == 200 and text else None, int(response.getheader("X-Consul-Index", "0"))


def repeat(host: int, pause_s: float, step: Callable[[], None], measured: str = "") -> None:
    def run() -> None:
        last = time.monotonic()
        while True:
            enter(host)
            try:
                step()
                if measured and (waited := time.monotonic() - last - pause_s) > 0.1:
                    note("pauses", f"{measured} {host} {waited:.2f} {time.time():.2f}")
                last = time.monotonic()
                if measured:
                    note("progress", f"{measured} {host}")
            except Failed:
                pass
            time.sleep(pause_s)

    threading.Thread(target=run).start()


def writer(host: int) -> None:
    """Writes new keys. The next host has to have each of them at once, or two systems serve clients."""
    numbers = itertools.count()

    def write() -> None:
        key = f"app/{host}/{next(numbers)}"
        ask("PUT", f"kv/{key}", key)
        note("written", key)
        last_written[host] = key

    def read() -> None:
        if key := last_written.get(host):
            entries, _ = ask("GET", f"kv/{key}?consistent")
            if not entries or base64.b64decode(entries[0]["Value"]).decode() != key:
                note("faults", f"value: {key} is {entries} on the next host")

    repeat(host, 0.2, write, "write")
    repeat(HOSTS[(HOSTS.index(host) + 1) % len(HOSTS)], 0.2, read)


def reader(host: int) -> None:
    """Reads the newest keys, and a service that is always healthy."""

    def read() -> None:
        for key in list(last_written.values()):
            if not ask("GET", f"kv/{key}")[0]:
                note("faults", f"stale: {key} is missing on host {host}")
        if not ask("GET", "health/service/web?passing")[0]:
            note("faults", f"stale: web has no instance on host {host}")

    repeat(host, 1, read)


def rival(host: int, key: str, rounds: int) -> None:
    """Competes for a lock, and releases it after this number of rounds."""
    session, held = "", 0

    def step() -> None:
        nonlocal session, held
        began = time.monotonic()
        if session and ask("PUT", f"session/renew/{session}")[0] is None:
            note("faults", f"session: {session} of host {host} has ended")
            session = ""
        session = session or ask("PUT", "session/create", json.dumps({"Name": key, "TTL": "15s"}))[0]["ID"]
        if held >= rounds:
            claims.pop(key, None)
            held = 0
            ask("PUT", f"kv/{key}?release={session}")
            time.sleep(1)
        elif ask("PUT", f"kv/{key}?acquire={session}")[0]:
            holder, until = claims.get(key, (session, 0))
            if holder != session and time.monotonic() < until:
                note("faults", f"lock: {key} has the holders {holder} and {session}")
            claims[key], held = (session, began + TRUST_S), held + 1
            token = ask("GET", f"kv/{key}")[0][0]["LockIndex"]
            if token < fencing_tokens.get(key, 0):
                note("faults", f"fencing: the token of {key} went from {fencing_tokens[key]} to {token}")
            fencing_tokens[key] = token
            note("progress", key)

    repeat(host, 0.3, step)


def watcher(host: int, kind: str, path: str) -> None:
    seen = 0

    def step() -> None:
        nonlocal seen
        _, index = ask("GET", f"{path}index={seen}&wait=2s")
        if index < seen:
            note("faults", f"{kind}: the index of {path} went from {seen} to {index}")
        elif index > seen:
            note("progress", kind)
        seen = index

    repeat(host, 0.3, step)


def resolve() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(0.25)
        try:
            client.connect(("127.0.0.1", 8600))
            client.send(struct.pack(">6H", 1, 0x100, 1, 0, 0, 0) + NAME + struct.pack(">2H", 1, 1))
            _, flags, _, answers = struct.unpack_from(">4H", client.recv(4096))
        except OSError as error:
            raise Failed from error
    if answers == 0:
        if READERS and flags & 0xF in (NOERROR, NXDOMAIN):
            note("faults", "stale: DNS denies that web has an address")
        raise Failed


def report() -> None:
    ask("PUT", "agent/check/pass/service:worker")


def main() -> None:
    for host in HOSTS:
        writer(host)
        repeat(host, 0.1, resolve, "dns")
        for _ in range(READERS):
            reader(host)
    for host in HOSTS[-3:-1]:
        rival(host, "lock/brief", 3)
        rival(host, "lock/lasting", sys.maxsize)
    watcher(5, "index", "kv/lock/brief?")
    watcher(5, "quiet", "kv/app/color?")
    watcher(5, "quiet", "catalog/service/web?")
    repeat(5, 1, report)


main()
