"""Measures a deployment that replaces the instances of a large service, while one client on each host watches it."""

import contextlib
import copy
import gzip
import http.client
import json
import multiprocessing
import random
import re
import subprocess
import time
import uuid
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from typing import Any

from hosts import HTTP, LIMIT_S, RPC, Failed, Host
from systems import System

PATH = "/v1/health/service/web?passing"
CHANGES_PER_S = 20
# Changes that may wait for their response, so that slow servers do not lower the rate.
WRITERS = 32
SETTLE_S = 2


def registration(host: int, version: int) -> dict[str, Any]:
    """Returns the instance on a host. Like a scheduler, each version gives it a random id and port."""
    own = random.Random(f"{host} {version}")
    name = f"web-{uuid.UUID(int=own.getrandbits(128))}"
    return {
        "Node": f"host-{host}",
        "Address": f"192.0.2.{host % 250 + 1}",
        "NodeMeta": {"rack": f"r{host % 40}"},
        "Service": {
            "ID": name,
            "Service": "web",
            "Port": own.randrange(20_000, 32_000),
            "Tags": ["http"],
            "Meta": {"version": f"1.{version}"},
        },
        "Check": {
            "CheckID": f"service:{name}",
            "Name": "http",
            "ServiceID": name,
            "Status": "passing",
            "Output": "HTTP GET /health: 200 OK",
        },
    }


def replace_instance(server: Host, host: int, version: int) -> float:
    """Gives the instance on a host this version, with one change. Returns the time of the response."""
    old, new = registration(host, version - 1), registration(host, version)
    node = new["Node"]
    operations = [
        {"Service": {"Verb": "delete", "Node": node, "Service": old["Service"]}},
        {"Service": {"Verb": "set", "Node": node, "Service": new["Service"]}},
        {"Check": {"Verb": "set", "Check": new["Check"] | {"Node": node}}},
    ]
    server.put("/v1/txn", operations)
    return time.monotonic()


def replace_instances(server: Host, instances: int, version: int) -> tuple[float, float]:
    """Replaces each instance once, in random order. Returns the times of the first request and of the last response."""
    began, changes = time.monotonic(), []
    with ThreadPoolExecutor(WRITERS) as writers:
        for number, host in enumerate(random.Random(version).sample(range(instances), instances)):
            time.sleep(max(0, began + number / CHANGES_PER_S - time.monotonic()))
            changes.append(writers.submit(replace_instance, server, host, version))
    return began, max(change.result() for change in changes)


class Watcher:
    """A client that repeats a blocking query. It does not parse the list, because that would take the processors from the hosts."""

    def __init__(self, host: Host, accepts_gzip: bool, path: str = PATH) -> None:
        self.path = path
        self.connection = http.client.HTTPConnection(host.address, HTTP, timeout=LIMIT_S)
        self.headers = {"Accept-Encoding": "gzip"} if accepts_gzip else {}
        self.index, self.body, self.received_at = 0, b"", 0.0
        self.responses = self.failures = 0
        self.is_stopped = False

    def run(self) -> None:
        """Returns after the first response that follows the stop."""
        with contextlib.closing(self.connection):
            while not self.is_stopped:
                self.connection.request("GET", f"{self.path}&index={self.index}&wait=60s", headers=self.headers)
                response = self.connection.getresponse()
                body = response.read()
                if response.status == 200:
                    self.body, self.received_at, self.index = body, time.monotonic(), int(response.headers["X-Consul-Index"])
                    self.responses += 1
                else:
                    self.failures += 1
                    time.sleep(1)

    def instances(self) -> Any:
        """Returns the last list."""
        return json.loads(gzip.decompress(self.body) if self.headers else self.body)


def sent_to(agents: list[Host]) -> int:
    """Returns the bytes that these agents have received on their open connections to servers, with TLS but without the headers of TCP."""
    command = ["ss", "--no-header", "--oneline", "-tinp", "state", "established", f"dport = :{RPC}"]
    listed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    processes = {agent.pid for agent in agents}
    return sum(int(count) for pid, count in re.findall(r"pid=(\d+).* bytes_received:(\d+)", listed) if int(pid) in processes)


class Deployment:
    """A system with a service of this many instances."""

    def __init__(self, system: System[Host], instances: int) -> None:
        self.system, self.instances, self.version = system, instances, 0
        self.leader = system.leader()
        with ThreadPoolExecutor(WRITERS) as writers:
            list(writers.map(lambda host: self.leader.put("/v1/catalog/register", registration(host, 0)), range(instances)))

    def measure(self) -> dict[str, str]:
        """Returns the rows of the table."""
        rows: dict[str, str] = {}
        for label, accepts_gzip in (("with gzip", True), ("without gzip", False)):
            watchers = [Watcher(agent, accepts_gzip) for agent in self.system.agents]
            pool = ThreadPoolExecutor(len(watchers))
            try:
                running = [pool.submit(watcher.run) for watcher in watchers]
                rows |= {f"{label}: {name}": text for name, text in self.replace_all(watchers).items()}
            finally:
                for watcher in watchers:
                    watcher.is_stopped = True
                pool.shutdown(wait=False)
            # One more change ends the queries.
            self.leader.put("/v1/catalog/register", registration(0, self.version) | {"NodeMeta": {"after": label}})
            for query in running:
                query.result()
        return rows

    def replace(self, host: int) -> float:
        """Replaces the instance on a host with one change. Returns the time of the response."""
        return replace_instance(self.leader, host, self.version)

    def wait_for_current_list(self, watchers: list[Watcher]) -> Any:
        """Waits until all clients have the index of the current list, and returns that list."""
        response, body = self.leader.ask("GET", PATH, timeout=LIMIT_S)
        index = int(response.headers["X-Consul-Index"])
        self.system.until("all clients have the current list", lambda: all(watcher.index >= index for watcher in watchers))
        return json.loads(body)

    def replace_all(self, watchers: list[Watcher]) -> dict[str, str]:
        """Measures the replacement of all instances."""
        servers, agents = self.system.servers, self.system.agents

        def usage() -> list[float]:
            responses = sum(watcher.responses for watcher in watchers)
            return [sent_to(agents), self.system.servers_s(), sum(map(Host.processor_s, agents)), responses]

        self.wait_for_current_list(watchers)
        time.sleep(SETTLE_S)
        self.version += 1
        before, server_mib = usage(), 0.0
        # A Popen cannot be sent to another process.
        leader = copy.copy(self.leader)
        leader.process = None
        # In this process, the writer would wait for the interpreter's lock behind the threads of all watchers.
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as writer:
            writing = writer.submit(replace_instances, leader, self.instances, self.version)
            while not writing.done():
                server_mib = max(server_mib, *map(Host.memory_mib, servers))
                time.sleep(1 / CHANGES_PER_S)
        began, ended = writing.result()
        current = self.wait_for_current_list(watchers)
        sent, servers_s, agents_s, responses = (now - then for now, then in zip(usage(), before))
        if len(current) != self.instances or any(watcher.instances() != current for watcher in watchers):
            raise Failed(f"{self.system.name}: a client has a wrong list")
        return {
            "changes a second": f"{self.instances / (ended - began):.1f}",
            "lists that the clients got; failed queries": f"{responses:,.0f}; {sum(watcher.failures for watcher in watchers):,}",
            "bytes from servers to agents; for each list": f"{sent / 1e6:,.1f} MB; {sent / responses:,.0f}",
            "CPU time of all servers; of all agents": f"{servers_s:.1f} s; {agents_s:.1f} s",
            "the last change reaches the last client": f"{max(watcher.received_at for watcher in watchers) - ended:.2f} s",
            "most anonymous memory of a server; of an agent at the end": f"{server_mib:.0f} MiB; {max(map(Host.memory_mib, agents)):.1f} MiB",
        }
