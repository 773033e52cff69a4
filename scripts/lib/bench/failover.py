"""The time without writes after a fault of the leader. Each server is a host with a network namespace and a file system of its own."""

import base64
import contextlib
import http.client
import itertools
import json
import math
import os
import signal
import statistics
import subprocess
import threading
import time
from collections.abc import Callable, Iterator

from bench.measure import output
from hosts import HTTP, RPC, Failed, Host, LinkedHost, isolate
from systems import SERVERS, Consul, Konsul, System, report_logs

NEEDS = ("ip", "nft", "setpriv", "mkfs.ext4", "fsfreeze", "strace")
# How long a fault lasts.
FAULT_S = 10
# How long the client writes before the fault.
BEFORE_S = 2
# Pause between the beginnings of two writes.
INTERVAL_S = 0.05
# The time that a slow disk adds to each flush.
FLUSH_S = 1
DISK_BYTES = 4 << 30
# A link with this MTU drops the full packets of the hosts, and a value of this size needs such packets.
WRONG_MTU = 1400
LARGE_BYTES = 3000


class Etcd(System[LinkedHost]):
    """etcd with its default settings."""

    def __init__(self, servers: list[LinkedHost], agents: list[LinkedHost], program: str) -> None:
        super().__init__(servers, agents)
        self.program = program

    def configure_servers(self) -> None:
        cluster = ",".join(f"{server.name}=http://{server.address}:{RPC}" for server in self.servers)
        for server in self.servers:
            url, peer = f"http://{server.address}:{HTTP}", f"http://{server.address}:{RPC}"
            server.command = [
                self.program,
                "--name",
                server.name,
                "--data-dir",
                disk(server),
                "--initial-cluster",
                cluster,
                "--listen-client-urls",
                url,
                "--advertise-client-urls",
                url,
                "--listen-peer-urls",
                peer,
                "--initial-advertise-peer-urls",
                peer,
            ]

    def find_leader(self) -> LinkedHost | None:
        found = [json.loads(server.ask("POST", "/v3/maintenance/status", {})[1]) for server in self.servers]
        leaders = {status.get("leader") for status in found}
        if None in leaders:
            return None
        return next((server for server, status in zip(self.servers, found) if leaders == {status["header"]["member_id"]}), None)


# The systems that are not a version of Konsul.
OTHERS: dict[str, Callable[[list[LinkedHost], list[LinkedHost], str], System[LinkedHost]]] = {"Consul": Consul, "etcd": Etcd}


def is_written(system: System[LinkedHost], server: Host) -> bool:
    """Returns whether a server acknowledges a write."""
    try:
        if isinstance(system, Etcd):
            # "bench" and "value" in Base64.
            return server.ask("POST", "/v3/kv/put", {"key": "YmVuY2g=", "value": "dmFsdWU="})[0].status == 200
        return server.writes()
    except OSError, http.client.HTTPException:
        return False


class Client(threading.Thread):
    """Sends writes to the servers in turn. It does not wait for a response before the next write, so no timeout affects the result."""

    def __init__(self, system: System[LinkedHost]) -> None:
        super().__init__(daemon=True)
        self.system, self.over = system, threading.Event()
        self.acknowledged: list[float] = []

    def run(self) -> None:
        servers = itertools.cycle(self.system.servers)
        while not self.over.wait(INTERVAL_S):
            threading.Thread(target=self.write, args=[next(servers)], daemon=True).start()

    def write(self, server: Host) -> None:
        """Sends one write, and records the time of its acknowledgement."""
        if is_written(self.system, server):
            self.acknowledged.append(time.monotonic())

    def longest_pause_s(self, began: float, ended: float) -> float:
        """Returns the longest time without an acknowledgement during a fault; infinity if that pause lasts until the end."""
        before = [at for at in self.acknowledged if at < began]
        if not before:
            raise Failed(f"{self.system.name} acknowledged no write before the fault")
        times = [max(before), *sorted(at for at in self.acknowledged if began <= at < ended)]
        longest = max((later - earlier for earlier, later in itertools.pairwise(times)), default=0)
        return longest if longest >= ended - times[-1] else math.inf


def disk(host: Host) -> str:
    """Returns the data directory."""
    return os.path.join(host.dir, "data")


@contextlib.contextmanager
def own_disk(host: Host) -> Iterator[None]:
    """Mounts a new file system as the data directory."""
    image = os.path.join(host.dir, "image")
    with open(image, "wb") as file:
        file.truncate(DISK_BYTES)
    os.mkdir(disk(host))
    # Otherwise the kernel would initialise the file system during the measurement.
    output(["mkfs.ext4", "-q", "-N", "4096", "-E", "lazy_itable_init=0", image])
    output(["mount", "-o", "loop", image, disk(host)])
    try:
        os.rmdir(os.path.join(disk(host), "lost+found"))
        os.chmod(disk(host), 0o700)
        yield
    finally:
        output(["umount", disk(host)])


@contextlib.contextmanager
def killed(host: LinkedHost) -> Iterator[None]:
    """Kills the process."""
    host.kill()
    yield


@contextlib.contextmanager
def paused(host: LinkedHost) -> Iterator[None]:
    """Stops the process. Its connections stay open."""
    os.kill(host.pid, signal.SIGSTOP)
    yield


@contextlib.contextmanager
def cut_off(host: LinkedHost) -> Iterator[None]:
    """Lets the link fail."""
    host.disconnect()
    yield


@contextlib.contextmanager
def slow(host: LinkedHost) -> Iterator[None]:
    """Delays each flush. A preloaded library would not do that, because Go makes its system calls itself."""
    calls = "fsync,fdatasync"
    command = ["strace", "-f", "-qq", "-o", os.devnull, f"--trace={calls}", f"--inject={calls}:delay_enter={FLUSH_S}s", "-p", str(host.pid)]
    with subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *command]) as tracer:
        try:
            yield
            if tracer.poll() is not None:
                raise Failed(f"strace did not delay the flushes of {host.name} until the end")
        finally:
            tracer.kill()


@contextlib.contextmanager
def frozen(host: LinkedHost) -> Iterator[None]:
    """Freezes the file system. A shell thaws it when its input ends, so even if this process is killed."""
    script = 'trap "" PIPE TERM; fsfreeze --freeze "$0" || exit; echo frozen; read -r _; fsfreeze --unfreeze "$0"'
    with subprocess.Popen(["sh", "-c", script, disk(host)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as shell:
        if shell.stdout is None or not shell.stdout.readline():
            raise Failed(f"cannot freeze the disk of {host.name}")
        yield


def write_large(server: Host) -> None:
    """Sends a value that needs several packets. The route of the other systems returns an error at once."""
    value = base64.b64encode(os.urandom(LARGE_BYTES)).decode()
    for method, path in (("PUT", "/v1/kv/large"), ("POST", "/v3/kv/put")):
        with contextlib.suppress(OSError, http.client.HTTPException):
            server.ask(method, path, {"key": "bGFyZ2U=", "value": value})


@contextlib.contextmanager
def wrong_mtu(host: LinkedHost) -> Iterator[None]:
    """Drops large packets between this host and the other servers, and writes one large value."""
    rules = "".join(f'{side} "{host.name}" meta length > {WRONG_MTU} drop; ' for side in ("iifname", "oifname"))
    output(["nft", f"table bridge {host.name} {{ chain mtu {{ type filter hook forward priority 0; {rules} }}; }}"])
    threading.Thread(target=write_large, args=[host], daemon=True).start()
    try:
        yield
    finally:
        output(["nft", f"delete table bridge {host.name}"])


Fault = Callable[[LinkedHost], contextlib.AbstractContextManager[None]]
FAULTS: dict[str, Fault] = {
    "its process is killed": killed,
    "its process is paused": paused,
    "its link fails": cut_off,
    f"its disk is slow: each flush takes {FLUSH_S} s": slow,
    "its disk is frozen": frozen,
    "its link has a wrong MTU, and one value of 4 KB is written": wrong_mtu,
}


def pauses_s(systems: list[System[LinkedHost]], fault: Fault) -> list[float]:
    """Causes the fault in all systems at the same time, and then restarts their former leaders."""
    clients = [Client(system) for system in systems]
    with contextlib.ExitStack() as stack:
        for client in clients:
            client.start()
            stack.callback(client.over.set)
        time.sleep(BEFORE_S)
        leaders = [system.leader() for system in systems]
        began = time.monotonic()
        for leader in leaders:
            stack.enter_context(fault(leader))
        time.sleep(FAULT_S)
        ended = time.monotonic()
    for leader in leaders:
        leader.restart()
    for system in systems:
        wait_until_healthy(system)
    return [client.longest_pause_s(began, ended) for client in clients]


def wait_until_healthy(system: System[LinkedHost]) -> None:
    """Waits until all servers vote and accept writes."""
    system.leader()
    system.until("all servers accept writes", lambda: all(is_written(system, server) for server in system.servers))


def cell(pauses: list[float]) -> str:
    """Formats the median and the range."""

    def text(pause: float) -> str:
        return f"over {FAULT_S}" if math.isinf(pause) else f"{pause:.2f}"

    median = f"{text(statistics.median(pauses))} s"
    return median if min(pauses) == max(pauses) else f"{median} ({text(min(pauses))} to {text(max(pauses))})"


def measure(programs: dict[str, str], rounds: int, work: str) -> None:
    """Prints the table. `programs`: by the name of a system, the program of Consul or etcd, or the directory with those of Konsul."""
    isolate()
    systems: list[System[LinkedHost]] = []
    with contextlib.ExitStack() as stack:
        for number, (name, program) in enumerate(programs.items(), 1):
            servers = [LinkedHost(f"{name.lower()}{n}", f"10.98.{number}.{n}", work) for n in range(1, SERVERS + 1)]
            for server in servers:
                stack.enter_context(own_disk(server))
            system = OTHERS.get(name, Konsul)(servers, [], program)
            system.name = name
            stack.callback(system.stop)
            systems.append(system)
        try:
            for system in systems:
                system.start_servers()
            for system in systems:
                wait_until_healthy(system)
            print(f"\n| fault of the leader | {' | '.join(programs)} |\n|---|{'---|' * len(programs)}", flush=True)
            for label, fault in FAULTS.items():
                found = [pauses_s(systems, fault) for _ in range(rounds)]
                print(f"| {label} | {' | '.join(cell(list(pauses)) for pauses in zip(*found))} |", flush=True)
        except Failed as error:
            report_logs(systems, str(error))
            raise
