#!/usr/bin/env python3
"""The applications of reboots.bats. Each prints events as lines "TIME WORD DETAILS"; the word FAILED marks a fault.

usage: [KONSUL_HTTP_TOKEN=SECRET] night.py web ADDRESS | client PROXY | holder | receiver ADDRESS

web       a server on port 8080, which checks at its end that DNS no longer returns its address
client    sends requests to the proxy, DNS queries, and writes to its own host
holder    the command under a lock; it is slow to stop, and then needs Konsul once more
receiver  prints the notifications that it receives on port 9000
"""

import http.server
import os
import signal
import socket
import struct
import sys
import threading
import time
import urllib.request

stop = threading.Event()
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def stop_at_sigterm():
    # The handler may interrupt stop.wait while that holds the lock which stop.set needs.
    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=stop.set).start())


def event(word, details=""):
    print("%.3f %s %s" % (time.time(), word, details), flush=True)


def addresses(service=b"web"):
    query = struct.pack(">6H", 1, 0, 1, 0, 0, 0) + bytes([len(service)]) + service + b"\7service\6consul\0" + struct.pack(">2H", 1, 1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as connection:
        connection.settimeout(10)
        connection.sendto(query, ("127.0.0.1", 8600))
        reply = connection.recv(512)
    # Each answer ends with the type, the class, the TTL, the length and the address.
    found, at = [], len(query)
    for _ in range(struct.unpack(">H", reply[6:8])[0]):
        at = reply.index(b"\0\1\0\1", at) + 14
        found.append(socket.inet_ntoa(reply[at - 4 : at]))
    return found


def resolve():
    if not addresses():
        raise OSError("no instance in DNS")


def write():
    headers = {"X-Consul-Token": os.environ["KONSUL_HTTP_TOKEN"]}
    url = "http://127.0.0.1:8500/v1/kv/night/" + socket.gethostname()
    opener.open(urllib.request.Request(url, b"x", headers, method="PUT"), timeout=30).read()


def succeeds(step, is_counted=True):
    try:
        step()
    except OSError as error:
        if is_counted:
            event("FAILED", "%s: %s" % (step.__name__, error))
        return False
    return True


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()

    def do_POST(self):
        event("message", self.rfile.read(int(self.headers["Content-Length"])).decode().replace("\n", " "))
        self.do_GET()

    def log_message(self, *_):
        pass


def serve(address, port):
    server = http.server.ThreadingHTTPServer((address, port), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    stop.wait()


def web(address):
    def has_left_dns():
        if address in addresses():
            raise OSError("the instance ends, and is still in DNS")

    serve(address, 8080)
    if succeeds(has_left_dns):
        event("left")


def client(proxy):
    def fetch():
        opener.open("http://%s:8080/" % proxy, timeout=30).read()

    event("up")
    rounds = 0
    while not stop.wait(0.1):
        rounds += all([succeeds(step) for step in (fetch, resolve, write)])
    event("down", rounds)


def holder():
    event("locked")
    stop.wait()
    time.sleep(2)
    succeeds(write)
    event("unlocked")


def main():
    stop_at_sigterm()
    roles = {"web": web, "client": client, "holder": holder, "receiver": lambda address: serve(address, 9000)}
    roles[sys.argv[1]](*sys.argv[2:])


if __name__ == "__main__":
    main()
