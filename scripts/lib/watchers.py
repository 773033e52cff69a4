"""Measures a fleet whose hosts hold many blocking queries each, as with consul-template or Prometheus."""

import multiprocessing
import os
import re
import selectors
import socket
import subprocess
import sys
import time
from collections import Counter, deque
from dataclasses import dataclass

from hosts import HTTP, RPC, Host
from systems import System

# Queries that begin each second.
STARTS_PER_S = 2_000
# The clients of one process, whose open files are limited.
PER_PROCESS = 10_000
# A client repeats a failed query after this time.
RETRY_S = 1
# One of this many keys changes.
CHANGED_EVERY = 10
SETTLE_S = 5
IDLE_S = 10
# Agents of Konsul return to a restarted server within this time.
RETURN_S = 50


@dataclass(slots=True)
class Watcher:
    """A client with one connection, on which it waits for the changes of one key."""

    host: Host
    key: int
    index: int = 0
    value: bytes = b""
    received: bytes = b""

    def request(self) -> bytes:
        """Returns its next blocking query."""
        return f"GET /v1/kv/app/{self.key}?raw&index={self.index}&wait=10m HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()


class Watchers(multiprocessing.context.ForkProcess):
    """A process with clients. `due`: each of them, after the time of its first query."""

    def __init__(self, due: list[tuple[float, Watcher]]) -> None:
        super().__init__(daemon=True)
        self.due, self.parent = deque(due), os.getpid()
        self.selector = selectors.DefaultSelector()
        self.reasons: set[str] = set()
        # Shared with the parent: how many clients have got each value, and how many queries have failed.
        self.values = multiprocessing.RawArray("q", 10)
        self.failures = multiprocessing.RawValue("q")

    def run(self) -> None:
        while os.getppid() == self.parent:
            while self.due and self.due[0][0] <= time.monotonic():
                self.connect(self.due.popleft()[1])
            for ready, _ in self.selector.select(0.02 if self.due else 1):
                connection, watcher = ready.data
                try:
                    self.receive(connection, watcher)
                except OSError as error:
                    self.selector.unregister(connection)
                    connection.close()
                    self.retry(watcher, error)

    def connect(self, watcher: Watcher) -> None:
        """Sends the query on a new connection."""
        try:
            connection = socket.create_connection((watcher.host.address, HTTP))
            connection.sendall(watcher.request())
            self.selector.register(connection, selectors.EVENT_READ, (connection, watcher))
        except OSError as error:
            self.retry(watcher, error)

    def retry(self, watcher: Watcher, error: OSError) -> None:
        """Counts a failed query, and repeats it later."""
        self.failures.value += 1
        if (reason := str(error)[:60]) not in self.reasons:
            self.reasons.add(reason)
            print(f"a query failed: {reason}", file=sys.stderr)
        watcher.received = b""
        self.due.append((time.monotonic() + RETRY_S, watcher))

    def receive(self, connection: socket.socket, watcher: Watcher) -> None:
        """Reads a part of the response. If that is complete, sends the next query."""
        if not (part := connection.recv(4096)):
            raise ConnectionError("closed")
        watcher.received += part
        head, end, body = watcher.received.partition(b"\r\n\r\n")
        numbers = dict(re.findall(rb"\n(Content-Length|X-Consul-Index): (\d+)", head))
        if not end or len(body) < int(numbers.get(b"Content-Length", 0)):
            return
        if head[9:12] != b"200":
            raise ConnectionError((head[9:13] + body).decode(errors="replace"))
        self.values[int(body)] += body != watcher.value
        watcher.index, watcher.value, watcher.received = int(numbers[b"X-Consul-Index"]), body, b""
        connection.sendall(watcher.request())


def connections(agents: list[Host]) -> list[tuple[int, str, int]]:
    """Returns the connections of agents to servers, each with the agent's process, the server's address, and its packets so far."""
    command = ["ss", "--no-header", "--oneline", "-tinp", "state", "established", f"dport = :{RPC}"]
    listed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    found = re.findall(rf"([\d.]+):{RPC} .*pid=(\d+).* segs_out:(\d+) segs_in:(\d+)", listed)
    processes = {agent.pid for agent in agents}
    return [(int(pid), server, int(sent) + int(received)) for server, pid, sent, received in found if int(pid) in processes]


def term(leader: Host) -> int:
    """Returns the term of Raft, which grows with each election."""
    return int(leader.get("/v1/agent/self")["Stats"]["raft"]["term"])


class Fleet:
    """A system whose agents hold blocking queries for this many keys each."""

    def __init__(self, system: System[Host], keys: int) -> None:
        self.system, self.keys, self.value = system, keys, 0
        self.leader = system.leader()
        for key in range(keys):
            self.leader.put(f"/v1/kv/app/{key}", self.value)
        self.clients: list[Watchers] = []
        self.failures = 0

    def measure(self) -> dict[str, str]:
        """Returns the rows of the table."""
        first_term = term(self.leader)
        try:
            rows = self.begin() | self.idle() | {"a tenth of the keys change: until all clients know": self.change()} | self.kill()
            return rows | {"elections so far": str(term(self.leader) - first_term)} | self.restart()
        finally:
            for process in self.clients:
                process.kill()
                process.join()

    def start_clients(self) -> None:
        """Starts a client for each key on each host."""
        began, watchers = time.monotonic(), (Watcher(agent, key) for key in range(self.keys) for agent in self.system.agents)
        due = [(began + n / STARTS_PER_S, watcher) for n, watcher in enumerate(watchers)]
        for first in range(0, len(due), PER_PROCESS):
            self.clients.append(Watchers(due[first : first + PER_PROCESS]))
            self.clients[-1].start()

    def take_failures(self) -> str:
        """Returns the number of failed queries since the last call."""
        before, self.failures = self.failures, sum(process.failures.value for process in self.clients)
        return f"{self.failures - before:,}"

    def wait_for(self, keys: int) -> None:
        """Waits until all clients of this many keys have the current value."""
        count = keys * len(self.system.agents)
        self.system.until(
            f"{count} clients have a value", lambda: sum(process.values[self.value] for process in self.clients) >= count, 0.01
        )

    def change(self) -> str:
        """Changes some keys, and returns the time until all their clients know."""
        began, keys = time.monotonic(), range(0, self.keys, CHANGED_EVERY)
        self.value += 1
        for key in keys:
            self.leader.put(f"/v1/kv/app/{key}", self.value)
        self.wait_for(len(keys))
        return f"{time.monotonic() - began:.2f} s"

    def begin(self) -> dict[str, str]:
        """Measures what the queries cost until all of them wait."""
        servers, agents = self.system.servers, self.system.agents

        def usage() -> list[float]:
            return [sum(map(Host.memory_mib, servers)), sum(map(Host.memory_mib, agents)) / len(agents), self.system.servers_s()]

        before = usage()
        self.start_clients()
        self.wait_for(self.keys)
        time.sleep(SETTLE_S)
        servers_mib, agent_mib, servers_s = (now - then for now, then in zip(usage(), before))
        return {
            "blocking queries": f"{self.keys * len(agents):,}",
            "their anonymous memory: all servers; an agent": f"{servers_mib:,.0f} MiB; {agent_mib:.1f} MiB",
            "they begin: CPU of all servers; failed queries": f"{servers_s:.1f} s; {self.take_failures()}",
        }

    def idle(self) -> dict[str, str]:
        """Measures the agent with the most connections, and the one with the most packets."""
        before, began, used = connections(self.system.agents), time.monotonic(), self.system.servers_s()
        time.sleep(IDLE_S)
        after = connections(self.system.agents)
        seconds, used = time.monotonic() - began, self.system.servers_s() - used
        packets: Counter[int] = Counter()
        for sign, listed in ((-1, before), (1, after)):
            for agent, _, count in listed:
                packets[agent] += sign * count
        most = max(Counter(agent for agent, _, _ in after).values())
        return {
            "idle: most connections of an agent; their packets": f"{most}; {max(packets.values()) / seconds:.1f}/s",
            "idle: CPU of all servers": f"{used / seconds * 100:.1f} % of a core",
        }

    def agents_by_server(self) -> Counter[str]:
        """Counts the agents that are connected to each server."""
        return Counter(server for _, server in {found[:2] for found in connections(self.system.agents)})

    def kill(self) -> dict[str, str]:
        """Kills the follower with the most agents, and changes keys at once."""
        agents = self.agents_by_server()
        follower = max((server for server in self.system.servers if server is not self.leader), key=lambda server: agents[server.address])
        follower.kill()
        took = self.change()
        follower.start()
        self.leader = self.system.leader()
        time.sleep(SETTLE_S)
        return {"the same as a follower is killed; failed queries": f"{took}; {self.take_failures()}"}

    def restart(self) -> dict[str, str]:
        """Restarts each server as soon as all are healthy."""
        longest = 0.0
        for server in self.system.servers:
            began = time.monotonic()
            server.stop()
            longest = max(longest, time.monotonic() - began)
            server.start()
            self.leader = self.system.leader()
            time.sleep(SETTLE_S)
        time.sleep(RETURN_S)
        self.change()
        agents = self.agents_by_server()
        return {
            "rolling restart: longest stop; failed queries": f"{longest:.1f} s; {self.take_failures()}",
            "agents connected to each server a minute later": ", ".join(str(agents[server.address]) for server in self.system.servers),
        }
