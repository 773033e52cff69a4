#!/usr/bin/env python3
"""Writes a key and resolves names on one host until SIGTERM, and then prints as JSON what it has noticed.

usage: pause_client.py DNS_PORT NAME...

The variables of the `consul` command select the API. Without CONSUL_HTTP_ADDR, nothing is written. The client prints "begun" to stderr when
each request has succeeded once, and ends when each has succeeded again after the signal.
"""

import functools
import http.client
import json
import os
import signal
import socket
import ssl
import struct
import sys
import threading
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

REQUEST_INTERVAL_S = 0.1
NOERROR, NXDOMAIN = 0, 3
DNS_PORT, NAMES = int(sys.argv[1]), sys.argv[2:]
# The names for which DNS has denied that they have an address. Resolvers cache that, unlike an error.
vanished: set[str] = set()
ending = threading.Event()


def writer(address: str) -> Callable[[], bool]:
    tls = ssl.create_default_context(cafile=os.environ.get("CONSUL_CACERT"))
    if certificate := os.environ.get("CONSUL_CLIENT_CERT"):
        tls.load_cert_chain(certificate, os.environ["CONSUL_CLIENT_KEY"])
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    request = urllib.request.Request(f"{address}/v1/kv/probe", b"", {"X-Consul-Token": os.environ["CONSUL_HTTP_TOKEN"]}, method="PUT")

    def write() -> bool:
        with opener.open(request, timeout=2) as response:
            return json.load(response) is True

    return write


def resolve(name: str) -> bool:
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(1)
        client.connect(("127.0.0.1", DNS_PORT))
        client.send(struct.pack(">6H", 1, 0x100, 1, 0, 0, 0) + labels + struct.pack(">B2H", 0, 1, 1))
        _, flags, _, answers = struct.unpack_from(">4H", client.recv(4096))
    if not answers and flags & 0xF in (NOERROR, NXDOMAIN):
        vanished.add(name)
    return bool(answers)


def retry(request: Callable[[], bool]) -> None:
    while True:
        try:
            if request():
                return
        except (OSError, http.client.HTTPException):
            pass
        time.sleep(REQUEST_INTERVAL_S)


def longest_pause_ms(request: Callable[[], bool]) -> int:
    longest_s, is_last = 0.0, False
    while not is_last:
        is_last = ending.wait(REQUEST_INTERVAL_S)
        began = time.monotonic()
        retry(request)
        longest_s = max(longest_s, time.monotonic() - began)
    return round(longest_s * 1000)


def main() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    requests: dict[str, Callable[[], bool]] = {name: functools.partial(resolve, name) for name in NAMES}
    if address := os.environ.get("CONSUL_HTTP_ADDR"):
        requests["write"] = writer(address)
    for request in requests.values():
        retry(request)
    with ThreadPoolExecutor(len(requests)) as pool:
        pauses = pool.map(longest_pause_ms, requests.values())
        print("begun", file=sys.stderr)
        signal.sigwait([signal.SIGTERM])
        ending.set()
    print(json.dumps({"pause_ms": dict(zip(requests, pauses)), "vanished": sorted(vanished)}))


main()
