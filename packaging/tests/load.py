#!/usr/bin/env python3
"""Sends requests to the node of this host until SIGTERM, each over a new connection, and prints their outcomes as JSON.

usage: [TOKEN=SECRET] [PAUSE=SECONDS] load.py

Writes and reads in turn. "refused" and "reset" are connections, "failed" are answers other than 200, and than 404 to a
read: it is stale, so the first one may come before the write is here. "gap_ms" is the longest time without an answer.
Prints "begun" to stderr after more than twenty answers.
"""

import json
import os
import signal
import socket
import sys
import threading
import time

TOKEN = "X-Consul-Token: %s\r\n" % os.environ["TOKEN"] if os.environ.get("TOKEN") else ""
WORKERS = 4
# Seconds between two requests of a worker. Without a pause, the load takes all cores from the hosts and from the tests beside them.
PAUSE = float(os.environ.get("PAUSE", "0.02"))

stop = threading.Event()
lock = threading.Lock()
counts = {"done": 0, "refused": 0, "reset": 0, "timeout": 0, "failed": 0}
seen, answered_at = [], [time.monotonic()]


def ask(request):
    with socket.create_connection(("127.0.0.1", 8500), timeout=30) as connection:
        connection.sendall(request)
        answer = b""
        while True:
            part = connection.recv(65536)
            if not part:
                return answer
            answer += part


def worker(number):
    turn = 0
    while not stop.wait(PAUSE):
        turn += 1
        if turn % 2:
            head = "PUT /v1/kv/load/%d HTTP/1.1\r\nHost: x\r\n%sConnection: close\r\nContent-Length: 1\r\n\r\nx" % (number, TOKEN)
        else:
            head = "GET /v1/kv/load/%d?stale HTTP/1.1\r\nHost: x\r\n%sConnection: close\r\n\r\n" % (number, TOKEN)
        what = "done"
        try:
            answer = ask(head.encode())
            if not answer:
                what = "reset"
            elif not answer.startswith((b"HTTP/1.1 200 ",) if turn % 2 else (b"HTTP/1.1 200 ", b"HTTP/1.1 404 ")):
                what = "failed"
        except ConnectionRefusedError:
            what = "refused"
        except ConnectionError:
            what = "reset"
        except socket.timeout:
            what = "timeout"
        with lock:
            counts[what] += 1
            if what == "done":
                answered_at.append(time.monotonic())
                if counts[what] == 21:
                    print("begun", file=sys.stderr, flush=True)
            elif len(seen) < 5:
                seen.append("%s %s" % (what, answer[:120].decode("latin-1") if what == "failed" else ""))


def main():
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    threads = [threading.Thread(target=worker, args=(n,)) for n in range(WORKERS)]
    for thread in threads:
        thread.start()
    stop.wait()
    for thread in threads:
        thread.join()
    gaps = [b - a for a, b in zip(answered_at, answered_at[1:])] or [0.0]
    counts["gap_ms"] = round(max(gaps) * 1000)
    counts["seen"] = seen
    print(json.dumps(counts))


main()
