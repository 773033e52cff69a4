"""DNS clients on thousands of hosts, in one thread."""

import contextlib
import itertools
import select
import socket
import struct
import time
from collections.abc import Callable

from hosts import DNS, LIMIT_S, Failed, Host, addresses_in, query

# The option of linux/udp.h with which the kernel divides one buffer into datagrams.
UDP_SEGMENT = 103
# Stub resolvers give up after this time.
REPLY_S = 5


class Resolvers(contextlib.AbstractContextManager["Resolvers"]):
    """One socket for each host. Counts the queries, and the replies that have an address."""

    def __init__(self, hosts: list[Host], busy: int) -> None:
        """`busy`: the number of hosts that get the full rate of queries. The others get one query per second."""
        self.busy = busy
        self.sockets: dict[int, socket.socket] = {}
        self.readable = select.epoll()
        self.sent = self.correct = self.received = 0
        for host in hosts:
            client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            client.connect((host.address, DNS))
            self.readable.register(client, select.EPOLLIN)
            self.sockets[client.fileno()] = client

    def __exit__(self, *_: object) -> None:
        self.readable.close()
        for client in self.sockets.values():
            client.close()

    def receive(self, timeout_s: float) -> None:
        """Counts the replies that arrive first within this time."""
        for number, _ in self.readable.poll(max(timeout_s, 0)):
            with contextlib.suppress(BlockingIOError):
                while True:
                    self.correct += bool(addresses_in(self.sockets[number].recv(512)))
                    self.received += 1

    def ask_regularly(self, services: list[str], per_second: int, continues: Callable[[], bool]) -> None:
        """Asks each host for these services, whose names have the same length, as long as `continues` holds.

        The hosts take turns, and each gets the queries of a second at once. Otherwise two cores could not carry them.
        """
        queries = b"".join(query(services[n % len(services)]) for n in range(per_second))
        divided = [(socket.IPPROTO_UDP, UDP_SEGMENT, struct.pack("H", len(queries) // per_second))]
        due = time.monotonic()
        for service in itertools.takewhile(lambda _: continues(), itertools.cycle(services)):
            for n, client in enumerate(self.sockets.values()):
                due += 1 / len(self.sockets)
                self.receive(0)
                while (left := due - time.monotonic()) > 0:
                    self.receive(left)
                # The busy hosts are distributed over the second.
                if n * self.busy % len(self.sockets) < self.busy:
                    client.sendmsg([queries], divided)
                    self.sent += per_second
                else:
                    client.send(query(service))
                    self.sent += 1
        end = time.monotonic() + REPLY_S
        while self.received < self.sent and (left := end - time.monotonic()) > 0:
            self.receive(left)

    def wait_for(self, services: list[str], instances: int) -> None:
        """Asks one host after the other, until each has returned this many addresses for each service."""
        end = time.monotonic() + LIMIT_S
        for client in self.sockets.values():
            client.settimeout(REPLY_S)
            for service in services:
                while client.send(query(service)) and addresses_in(client.recv(512)) != instances:
                    if time.monotonic() > end:
                        raise Failed(f"{client.getpeername()[0]} does not return {instances} addresses of {service}")
                    time.sleep(0.01)
            client.setblocking(False)
