#!/usr/bin/env python3
"""The applications of applications.bats. They print events like those of night.py.

usage: applications.py web | worker | database ADDRESS | load URL... | resolver SERVICE | judge

web       a server on port 8080 that is slow to start, responds with its password, and ends if that is "broken"
worker    shows ten times a second that it runs
database  accepts connections on port 5432
load      sends requests to each URL
resolver  prints each change of the addresses of a service
judge     reads the events of the workers and of their resolver; fails if two ran at once, or if DNS returned a standby
"""
import http.server
import os
import pathlib
import signal
import sys
import time

from night import Handler, addresses, event, opener, serve, stop, stop_at_sigterm, succeeds


def web():
    password = pathlib.Path("/etc/web/settings/password").read_bytes()
    if password == b"broken":
        sys.exit(1)

    class WithPassword(Handler):
        def do_GET(self):
            super().do_GET()
            self.wfile.write(password)

    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    time.sleep(1)
    event("started", password.decode())
    http.server.ThreadingHTTPServer(("", 8080), WithPassword).serve_forever()


def worker():
    run = "%d-%d" % (time.time(), os.getpid())
    while not stop.wait(0.1):
        event("runs", run)


def load(*urls):
    count = 0
    while not stop.wait(0.05):
        for url in urls:

            def fetch():
                opener.open(url, timeout=30).read()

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
    print(f"{len(spans)} runs, {len(answers)} answers")


stop_at_sigterm()
roles = {"web": web, "worker": worker, "load": load, "resolver": resolver, "judge": judge}
roles["database"] = lambda address: serve(address, 5432)
roles[sys.argv[1]](*sys.argv[2:])
