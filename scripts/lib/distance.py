"""A distance between hosts on one machine. TCP connections are relayed, because not every kernel can delay packets."""

import collections
import contextlib
import queue
import socket
import threading
import time
from collections.abc import Callable

from hosts import LIMIT_S, OWN_ADDRESS


def serve(handle: Callable[[socket.socket], None]) -> tuple[str, int]:
    """Handles each connection to a new port in its own thread, until the program ends. Returns the address."""
    listener = socket.create_server((OWN_ADDRESS, 0))

    def close_after(client: socket.socket) -> None:
        with client, contextlib.suppress(OSError):
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            handle(client)

    def accept() -> None:
        while True:
            threading.Thread(target=close_after, args=(listener.accept()[0],), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return OWN_ADDRESS, listener.getsockname()[1]


def echo(client: socket.socket) -> None:
    """Returns all data to its sender."""
    while data := client.recv(64):
        client.sendall(data)


class Distance:
    """Relays that delay each direction by half a round trip, and count the bytes of both."""

    def __init__(self, round_trip_s: float) -> None:
        self.delay_s = round_trip_s / 2
        self.lock = threading.Lock()
        self.counts: collections.Counter[str] = collections.Counter()
        self.probe = socket.create_connection(self.relay_to(serve(echo)), LIMIT_S)

    def relay_to(self, target: tuple[str, int]) -> tuple[str, int]:
        """Returns an address at which the target is far away."""

        def relay(client: socket.socket) -> None:
            source = client.getpeername()[0]
            with socket.create_connection(target) as server:
                server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                responses = threading.Thread(target=self.copy, args=(server, client, source), daemon=True)
                responses.start()
                self.copy(client, server, source)
                responses.join()

        return serve(relay)

    def copy(self, sender: socket.socket, receiver: socket.socket, source: str) -> None:
        """Copies one direction of a connection until it ends."""
        in_transit: queue.SimpleQueue[tuple[float, bytes] | None] = queue.SimpleQueue()

        def receive() -> None:
            with contextlib.suppress(OSError):
                while data := sender.recv(1 << 16):
                    in_transit.put((time.monotonic() + self.delay_s, data))
                    with self.lock:
                        self.counts[source] += len(data)
            in_transit.put(None)

        threading.Thread(target=receive, daemon=True).start()
        with contextlib.suppress(OSError):
            for due, data in iter(in_transit.get, None):
                time.sleep(max(0, due - time.monotonic()))
                receiver.sendall(data)
            receiver.shutdown(socket.SHUT_WR)

    def bytes_by_source(self) -> collections.Counter[str]:
        """Returns the bytes so far, by the address that has opened the connection."""
        with self.lock:
            return self.counts.copy()

    def round_trip_s(self) -> float:
        """Measures one round trip, which includes the time that a relay takes."""
        began = time.monotonic()
        self.probe.sendall(b".")
        self.probe.recv(1)
        return time.monotonic() - began
