#!/usr/bin/env python3
"""The applications of applications.bats. They print events like those of night.py.

usage: applications.py plain PORT FILE | registered PORT FILE | worker | database ADDRESS | load TARGET... | serves NAME VALUE ADDRESS...
                       | resolver SERVICE | resolves ADDRESS SERVICE... | judge

plain       a web server that is slow to start, responds with the password in the file, and ends if that is "broken"; wsgi() is the same
registered  the same, as the service ttl: it registers itself, reports to a TTL check, and deregisters at its end
worker      shows ten times a second that it runs
database    accepts connections on port 5432
load        sends requests to each URL, and to the addresses that DNS had for each application at most a second ago
serves      fails unless the application has this value at each address
resolver    prints each change of the addresses of a service
resolves    fails unless DNS has only this address for each service
judge       reads the events of the workers and of their resolver; fails if two ran at once, or if DNS returned a standby
"""

import http.server
import json
import os
import pathlib
import random
import socket
import struct
import sys
import threading
import time
import urllib.request

from night import Handler, addresses, event, opener, serve, stop, stop_at_sigterm, succeeds

HTTP_PORTS = {"web": 8080, "nginx": 8083, "script": 8084, "ttl": 8085}


def start_with_password(file):
    password = pathlib.Path(file).read_bytes()
    if password == b"broken":
        sys.exit(1)
    time.sleep(1)
    return password


def wsgi():
    password = start_with_password(os.environ["CREDENTIALS_DIRECTORY"] + "/settings_password")

    def respond(_, start_response):
        start_response("200 OK", [])
        return [password]

    return respond


def serve_password(port, file):
    password = start_with_password(file)

    class WithPassword(Handler):
        def do_GET(self):
            super().do_GET()
            self.wfile.write(password)

    server = http.server.ThreadingHTTPServer(("", int(port)), WithPassword)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def plain(port, file):
    serve_password(port, file)
    stop.wait()


def registered(port, file):
    headers = {"X-Consul-Token": pathlib.Path(os.environ["CREDENTIALS_DIRECTORY"], "token").read_text().strip()}

    def put(path, body=None):
        url = "http://127.0.0.1:8500/v1/agent/" + path
        opener.open(urllib.request.Request(url, body and json.dumps(body).encode(), headers, method="PUT"), timeout=30).read()

    serve_password(port, file)
    put("service/register", {"Name": "ttl", "Port": int(port), "Check": {"TTL": "30s", "Status": "passing"}})
    while not stop.wait(10):
        put("check/pass/service:ttl")
    put("service/deregister/ttl")


def fetch_value(name, address, wanted="first"):
    """Returns the value that the application has. dnsmasq keeps all its values, and is asked for one of them."""
    if name in HTTP_PORTS:
        return opener.open(f"http://{address}:{HTTP_PORTS[name]}/", timeout=30).read().decode()
    if name == "redis":
        with socket.create_connection((address, 6379), timeout=30) as connection:
            connection.sendall(b"CONFIG GET dbfilename\r\n")
            reply = connection.recv(512).decode().split()
        if reply[2:3] != ["dbfilename"]:
            raise OSError(f"Redis has replied {reply}")
        return reply[-1]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as connection:
        connection.settimeout(30)
        connection.connect((address, 53))
        labels = bytes([len(wanted)]) + wanted.encode() + b"\4test\0"
        connection.send(struct.pack(">6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack(">2H", 1, 1))
        if connection.recv(512)[6:8] == b"\0\0":
            raise OSError(f"dnsmasq has no address for {wanted}")
    return wanted


def serves(name, value, *hosts):
    for address in hosts:
        assert fetch_value(name, address, value) == value


def worker():
    run = "%d-%d" % (time.time(), os.getpid())
    while not stop.wait(0.1):
        event("runs", run)


def load(*targets):
    resolved = {}

    def resolve(name):
        if time.monotonic() - resolved.get(name, (-1, []))[0] >= 1:
            resolved[name] = (time.monotonic(), addresses(name.encode()))
        if not resolved[name][1]:
            raise OSError("no instance in DNS")
        return random.choice(resolved[name][1])

    count = 0
    while not stop.wait(0.1):
        for target in targets:

            def fetch():
                opener.open(target, timeout=30).read() if "/" in target else fetch_value(target, resolve(target))

            fetch.__name__ = target
            count += succeeds(fetch)
    event("requests", count)


def resolver(service):
    last = None
    while not stop.wait(0.05):
        try:
            found = " ".join(sorted(addresses(service.encode()))) or "none"
        except OSError:
            continue
        if found != last:
            event("resolves", found)
        last = found


def resolves(address, *services):
    wrong = [service for service in services if list(addresses(service.encode())) != [address]]
    if wrong:
        sys.exit(f"not at {address}: {' '.join(wrong)}")


def judge():
    runs, answers = {}, []
    for at, host, word, *details in map(str.split, sys.stdin):
        if word == "runs":
            runs.setdefault((host, details[0]), []).append(float(at))
        else:
            answers.append((float(at), ["n" + address.rsplit(".")[-1] for address in details if address != "none"]))
    spans = sorted((times[0], times[-1], host) for (host, _), times in runs.items())
    for (_, end, host), (start, _, other) in zip(spans, spans[1:]):
        assert end < start, f"{host} and {other} ran at once at {start}"
    for (begin, hosts), (end, _) in zip(answers, answers[1:] + [(time.time(), [])]):
        for host in hosts:
            # A host is a standby from the moment that another one has started, until it runs again.
            for start, last, other in spans:
                assert other == host or end < start + 1 or last < begin, f"DNS returned {host} at {begin} while {other} ran"
    gaps = [round(end - begin, 1) for (begin, hosts), (end, _) in zip(answers, answers[1:]) if not hosts]
    print(f"{len(spans)} runs, {len(answers)} answers, seconds without an instance: {gaps}")


def main():
    stop_at_sigterm()
    roles = {role.__name__: role for role in (plain, registered, worker, load, serves, resolver, resolves, judge)}
    roles["database"] = lambda address: serve(address, 5432)
    roles[sys.argv[1]](*sys.argv[2:])


if __name__ == "__main__":
    main()
