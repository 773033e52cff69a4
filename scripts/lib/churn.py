"""The work of clients that never use a name twice, and remove what they create."""

import contextlib
import http.client
import json
import socket
import struct
from typing import Any

from hosts import DNS, HTTP, LIMIT_S, Host
from systems import Konsul

# The counts of one round follow from this number, and from the limits in daemon/docs/limits.md.
ROUNDS_TO_FILL = 1000
# The history keeps only 200 changes a second. These keys have none, so that they do not displace the large values that fill it.
WITHOUT_HISTORY = "small/"
# For 100,000 deleted keys, and as many indexes of locks. A transaction has at most 64 operations.
LOCK_TRANSACTIONS, LOCKS = 2, 60
# With the other writes, for the 100,000 entries that the log keeps.
SMALL_WRITES = 80
# For 10,000 rows of the audit.
TREE_DELETIONS = 12
# For 256 MiB of history, and at each host for the watched lists and the responses of a link or an agent.
LARGE_READS, LARGE_VALUE = 2, "x" * 72_000
# A server empties the following caches when they are full. That has to happen several times in each quarter of a run, or it looks like growth.
# For 32 MiB of responses, which are those of the catalog.
SERVICE_META = {f"m{n}": "x" * 500 for n in range(60)}
CATALOG_READS = [f"{route}/service/{{}}{options}" for route in ("health", "catalog") for options in ("", "?pretty", "?tag=t0", "?tag=t1")]
# For 32 MiB of DNS answers, which must have records, and for the subscription of an agent, which takes the names that are asked again.
LOCAL_NAMES = 230
# For 12,000 DNS answers of a link.
REMOTE_NAMES, LONG_LABELS = 15, ["t" * 60] * 3
# More replies might overflow the client's socket.
QUERIES_AT_ONCE = 60


class Churn:
    """The clients of one cluster, which has a link to the other datacenter."""

    def __init__(self, cluster: Konsul[Host], other: str) -> None:
        self.cluster, self.other = cluster, other
        self.hosts = [*cluster.servers, *cluster.agents]
        self.connections = {host: http.client.HTTPConnection(host.address, HTTP, timeout=LIMIT_S) for host in self.hosts}
        cluster.administer("kv", "forget", WITHOUT_HISTORY, "--recurse", "--always")
        self.send(self.hosts[0], "PUT /v1/kv/first", "is the first change that a full history drops")
        # The history always shows the change of a key that exists.
        self.send(self.hosts[0], "DELETE /v1/kv/first?recurse")

    def is_history_full(self) -> bool:
        """Asks the cluster, because the time to fill the history depends on its rate limit, and not only on the number of rounds."""
        return not self.send(self.hosts[0], "GET /v1/cluster/history/first")[0]["changes"]

    def send(self, host: Host, line: str, body: Any = None) -> tuple[Any, str | None]:
        """Returns the JSON of the response and its index. Repeats a request that fails, as after an election."""

        def attempt() -> tuple[Any, str | None]:
            connection = self.connections[host]
            try:
                method, path = line.split()
                connection.request(method, path, None if body is None else json.dumps(body))
                response = connection.getresponse()
                text = response.read()
            except OSError, http.client.HTTPException:
                connection.close()
                raise
            if response.status != 200:
                raise ValueError(f"{response.status} {text[:200]!r}")
            return json.loads(text or "null"), response.headers["X-Consul-Index"]

        return self.cluster.until(f"{host.name} answers {line}", attempt)

    def run_round(self, number: int) -> None:
        """Does the work of one round. The hosts take turns with the writes."""
        host, name = self.hosts[number % len(self.hosts)], f"{self.cluster.datacenter}-{number}"
        self.lock(host, name)
        self.register(host, name)
        self.send(host, f"PUT /v1/event/fire/{name}", name)
        for count in range(SMALL_WRITES):
            self.send(host, f"PUT /v1/kv/{WITHOUT_HISTORY}{name}/{count % TREE_DELETIONS}/{count}", count)
        for tree in range(TREE_DELETIONS):
            self.send(host, f"DELETE /v1/kv/{WITHOUT_HISTORY}{name}/{tree}/?recurse")
        for datacenter in (self.cluster.datacenter, self.other):
            self.read_and_watch(host, f"{name}-read", datacenter)
        for asked in self.hosts:
            resolve(asked, [[f"{name}-{n}", *LONG_LABELS, "consul", "service", self.other] for n in range(REMOTE_NAMES)])
        # With names of services, the agent's server would fill another cache for the whole run, which would look like growth.
        for agent in self.cluster.agents:
            resolve(agent, [[f"{name}-{n}", "node"] for n in range(LOCAL_NAMES)] * 2)

    def lock(self, host: Host, name: str) -> None:
        """Locks keys, which end with their session. Another session is left to expire."""
        self.send(host, "PUT /v1/session/create", {"TTL": "10s", "NodeChecks": []})
        session = self.send(host, "PUT /v1/session/create", {"TTL": "60s", "NodeChecks": [], "Behavior": "delete"})[0]["ID"]
        for part in range(LOCK_TRANSACTIONS):
            locks = [{"KV": {"Verb": "lock", "Key": f"{WITHOUT_HISTORY}{name}/lock/{part}/{n}", "Session": session}} for n in range(LOCKS)]
            self.send(host, "PUT /v1/txn", locks)
        self.send(host, f"PUT /v1/session/renew/{session}")
        self.send(host, f"PUT /v1/session/destroy/{session}")

    def register(self, host: Host, name: str) -> None:
        """Registers a service on this host, and an external host."""
        self.send(host, "PUT /v1/agent/service/register", {"Name": name, "Port": 80, "Check": {"TTL": "60s"}})
        self.send(host, f"PUT /v1/agent/check/pass/service:{name}")
        tags = [f"t{n}" for n in range(LOCAL_NAMES)]
        service = {"Service": name, "Tags": tags, "Meta": SERVICE_META}
        self.send(host, "PUT /v1/catalog/register", {"Node": f"host-{name}", "Address": "192.0.2.1", "Service": service})
        for asked in self.hosts:
            self.send(asked, f"GET /v1/health/service/{name}")
            resolve(asked, [[name, "service"]] * 2)
        for server in self.cluster.servers:
            for path in CATALOG_READS:
                self.send(server, f"GET /v1/{path.format(name)}")
            resolve(server, [[tag, name, "service"] for tag in tags])
        self.send(host, f"PUT /v1/agent/service/deregister/{name}")
        self.send(host, "PUT /v1/catalog/deregister", {"Node": f"host-{name}"})

    def read_and_watch(self, writer: Host, name: str, datacenter: str) -> None:
        """At each host, repeats stale reads, and starts two watches of a list. One ends with a change, and the other one is abandoned."""
        for key in range(LARGE_READS):
            self.send(writer, f"PUT /v1/kv/{name}/{key}?dc={datacenter}", LARGE_VALUE)
        listing = f"/v1/kv/{name}/?recurse&dc={datacenter}"
        with contextlib.ExitStack() as connections:
            watches = []
            for host in self.hosts:
                index = self.send(host, f"GET {listing}")[1]
                for key in [*range(LARGE_READS)] * 2:
                    self.send(host, f"GET /v1/kv/{name}/{key}?stale&dc={datacenter}")
                watch, abandoned = (http.client.HTTPConnection(host.address, HTTP, timeout=LIMIT_S) for _ in range(2))
                for connection, path in ((watch, listing), (abandoned, f"/v1/kv/{name}/0?dc={datacenter}")):
                    connections.enter_context(contextlib.closing(connection)).request("GET", f"{path}&index={index}")
                watches.append(watch)
            self.send(writer, f"PUT /v1/kv/{name}/changed?dc={datacenter}", name)
            for watch in watches:
                watch.getresponse().read()
        self.send(writer, f"DELETE {listing}")


def resolve(host: Host, names: list[list[str]]) -> None:
    """Asks for the addresses of names below `consul`, which are given as labels. Like other clients, it gives up on a late reply."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client, contextlib.suppress(TimeoutError):
        client.settimeout(5)
        for first in range(0, len(names), QUERIES_AT_ONCE):
            batch = names[first : first + QUERIES_AT_ONCE]
            for number, labels in enumerate(batch):
                name = b"".join(bytes([len(label)]) + label.encode() for label in (*labels, "consul", ""))
                client.sendto(struct.pack(">6H", number, 0x100, 1, 0, 0, 0) + name + struct.pack(">2H", 1, 1), (host.address, DNS))
            for _ in batch:
                client.recv(4096)
