"""Services, checks and sessions, which etcd does not have."""

import http.client
import json
import statistics
import threading
import time
import urllib.request
from collections.abc import Sequence

from bench import measure
from bench.clusters import LIMIT, ConsulApi, window

# The path of a PUT, and its body before it is encoded as JSON.
Request = tuple[str, object]

INSTANCES = 100
WATCH_ROUNDS = 10
LOADS = [
    (f"health of a service with {INSTANCES} instances, 1 client", ["health", "--clients", "1"]),
    (f"health of a service with {INSTANCES} instances, 64 clients", ["health", "--clients", "64"]),
    ("status changes of checks, 64 clients", ["status", "--clients", "64"]),
    ("sessions created, renewed and ended, 64 clients", ["sessions", "--clients", "64"]),
]


def loads(run: measure.Run) -> None:
    """Measures reads of health, changes of checks, and sessions."""
    seconds = run.sizes.seconds
    for label, words in LOADS:
        found = measure.medians(
            run.with_catalog,
            run.sizes.rounds,
            lambda cluster: measure.closed_loop(cluster, cluster.bench(*words, *window(seconds)), seconds),
        )
        run.table.add(label, found, "rate", measure.rate)


def watchers(run: measure.Run) -> None:
    """Measures when a change of a service reaches the last of many watchers of the leader."""
    count = run.sizes.watchers

    def changes(cluster: ConsulApi) -> measure.Figures:
        words = ["watch", "--service", "--watchers", str(count), "--rounds", str(WATCH_ROUNDS), "--settle", "1s"]
        command = cluster.bench(*words, urls=[cluster.urls[cluster.leader()]])
        report, servers, clients = measure.load(cluster, command)
        answers = WATCH_ROUNDS * count
        return {
            "median": report["p50_us"] / 1e3,
            "worst": report["max_us"] / 1e3,
            "servers_us": servers * 1e6 / answers,
            "clients_us": clients * 1e6 / answers,
        }

    found = measure.medians(run.with_catalog, run.sizes.rounds, changes)
    for figure in ("median", "worst"):
        label = f"a change of a service reaches the last of {count:,} watchers: {figure}"
        run.table.add(label, found, figure, measure.milliseconds, is_less_better=True, has_cpu=figure == "median")


def send(cluster: ConsulApi, requests: Sequence[Request], clients: int = 16) -> float:
    """Sends requests to the leader over several connections. Returns the number of requests per second."""
    host, lock = cluster.urls[cluster.leader()].removeprefix("http://").rstrip("/"), threading.Lock()
    refusals: list[str] = []
    pending = iter(requests)

    def client() -> None:
        connection = http.client.HTTPConnection(host, timeout=60)
        while not refusals:
            with lock:
                path, body = next(pending, (None, None))
            if path is None:
                break
            connection.request("PUT", path, json.dumps(body))
            answer = connection.getresponse()
            text = answer.read()
            if answer.status != 200:
                refusals.append(f"{path}: {answer.status} {text[:200]!r}")
        connection.close()

    threads = [threading.Thread(target=client) for _ in range(clients)]
    began = time.monotonic()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if refusals:
        raise SystemExit(f"{cluster.name}: {refusals[0]}")
    return len(requests) / (time.monotonic() - began)


def registration(number: int) -> Request:
    """Returns the request that registers a service with five checks on one of 100 hosts."""
    name = f"s{number}"
    checks = [
        {"CheckID": f"{name}-{check}", "Name": f"check {check}", "Status": "passing", "ServiceID": name, "Output": "200 OK"}
        for check in range(5)
    ]
    service = {"ID": name, "Service": f"service-{number}", "Tags": ["v1", "primary"], "Port": 8000}
    return "/v1/catalog/register", {"Node": f"host-{number % 100}", "Address": "10.9.0.1", "Service": service, "Checks": checks}


def catalog(run: measure.Run) -> None:
    """Measures registrations, and the memory that all of them take."""
    part = run.sizes.services // run.sizes.rounds
    registered = {cluster.name: 0 for cluster in run.with_catalog}

    def register(cluster: ConsulApi) -> measure.Figures:
        first = registered[cluster.name]
        registered[cluster.name] += part
        return {"rate": send(cluster, [registration(number) for number in range(first, first + part)])}

    found = measure.medians(run.with_catalog, run.sizes.rounds, register)
    run.table.add("registrations with five checks each, 16 clients", found, "rate", measure.rate)
    count = part * run.sizes.rounds
    found = {cluster.name: {"memory": measure.anonymous(cluster)} for cluster in run.with_catalog}
    label = f"{count:,} services with {5 * count:,} checks: anonymous memory per server"
    run.table.add(label, found, "memory", measure.mebibytes, is_less_better=True)


def instances(run: measure.Run) -> None:
    """Measures the answer about one service that gets more and more instances, from Konsul alone."""
    cluster, there = run.with_catalog[0], 0
    send(cluster, [("/v1/catalog/register", {"Node": f"grow-{number}", "Address": "10.8.0.1"}) for number in range(100)])
    for size in (1_000, 10_000, 100_000):
        service = {"Service": "grow", "Port": 80}
        operations = [
            {"Service": {"Verb": "set", "Node": f"grow-{number % 100}", "Service": {"ID": f"i{number}", **service}}}
            for number in range(there, size)
        ]
        send(cluster, [("/v1/txn", operations[first : first + 100]) for first in range(0, len(operations), 100)])
        there, taken = size, []
        for number in range(5):
            # A change between the requests makes sure that no cached answer is sent.
            send(cluster, [("/v1/catalog/register", {"Node": "grow-0", "Address": f"10.8.1.{number}"})])
            url = f"{cluster.urls[cluster.leader()]}/v1/health/service/grow"
            began = time.monotonic()
            with urllib.request.urlopen(url, timeout=LIMIT) as answer:
                answer.read()
            taken.append((time.monotonic() - began) * 1e3)
        found = {cluster.name: {"time": statistics.median(taken)}}
        run.table.add(f"health of a service with {size:,} instances", found, "time", measure.milliseconds, is_less_better=True)
