"""Hosts on this machine, for measurements: each has an address, one process, and a client for the API of Consul.

The namespaces end with the program that created them, and the network of the machine is not changed.
"""

import contextlib
import ctypes
import http.client
import json
import os
import socket
import struct
import subprocess
import time
from typing import Any

# The address of this program on the bridge. Hosts with a link have other addresses in 10.98.0.0/16.
OWN_ADDRESS = "10.98.0.1"
HTTP = 8500
DNS = 8600
# The port at which servers accept agents.
RPC = 8300
# Time limit in seconds for a write that has to succeed.
LIMIT_S = 120
# Flags of unshare(2), from linux/sched.h.
CLONE_NEWNS = 0x00020000
CLONE_NEWNET = 0x40000000


class Failed(Exception):
    """The measurement cannot continue, for this reason."""


def ip(line: str) -> None:
    """Runs a command of iproute2."""
    done = subprocess.run(["ip", *line.split()], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Failed(f"ip {line}: {done.stderr.strip()}")


def isolate() -> None:
    """Moves this process to a new network with a bridge. The files of the hosts' namespaces are in a new /run."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWNET | CLONE_NEWNS) != 0:
        raise Failed(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}")
    for command in ("mount --make-rprivate /", "mount -t tmpfs tmpfs /run"):
        done = subprocess.run(command.split(), capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise Failed(f"{command}: {done.stderr.strip()}")
    ip("link set lo up")
    ip("link add bridge0 type bridge")
    ip(f"address add {OWN_ADDRESS}/16 dev bridge0")
    ip("link set bridge0 up")


def query(service: str) -> bytes:
    """Returns a DNS query for the addresses of a service."""
    name = b"".join(bytes([len(label)]) + label.encode() for label in (service, "service", "consul", ""))
    # The header requests recursion and announces one question: an address (1) in the class of the internet (1).
    return struct.pack(">6H", 1, 0x100, 1, 0, 0, 0) + name + struct.pack(">2H", 1, 1)


def addresses_in(reply: bytes) -> int | None:
    """Returns the number of addresses in a DNS reply, or None if it is an error."""
    flags, answers = struct.unpack_from(">2xH2xH", reply)
    # 0 means success, and 3 means that the name does not exist.
    return int(answers) if flags & 15 in (0, 3) else None


class Host:
    """One process of a server or an agent, with an address on loopback."""

    def __init__(self, name: str, address: str, work: str) -> None:
        self.name, self.address, self.dir = name, address, os.path.join(work, name)
        self.command: list[str] = []
        # The words before the command, which give the process its network or its priority.
        self.entry: list[str] = []
        self.process: subprocess.Popen[bytes] | None = None
        os.mkdir(self.dir)

    def start(self) -> None:
        """Starts the process. The kernel kills it when the thread that started it ends."""
        command = ["setpriv", "--pdeathsig", "KILL", *self.entry, *self.command]
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def stop(self) -> None:
        """Stops the process as a service manager does."""
        if self.process is not None:
            self.process.terminate()
            self.process.wait()
        self.process = None

    def kill(self) -> None:
        """Kills the process, if it runs."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
        self.process = None

    @property
    def log(self) -> str:
        """The path of the log."""
        return os.path.join(self.dir, "log")

    @property
    def pid(self) -> int:
        """The id of the running process."""
        if self.process is None:
            raise Failed(f"{self.name} does not run")
        return self.process.pid

    def processor_s(self) -> float:
        """The processor time of the process. Its clock is more precise than /proc, which counts hundredths of a second."""
        return time.clock_gettime((~self.pid << 3) | 2)

    def memory_mib(self) -> float:
        """Returns the anonymous memory of the process."""
        with open(f"/proc/{self.pid}/status", encoding="utf-8") as file:
            return next(int(line.split()[1]) for line in file if line.startswith("RssAnon:")) / 1024

    def ask(self, method: str, path: str, body: Any = None, timeout: float = 10) -> tuple[http.client.HTTPResponse, bytes]:
        """Sends a request on a new connection."""
        connection = http.client.HTTPConnection(self.address, HTTP, timeout=timeout)
        with contextlib.closing(connection):
            connection.request(method, path, None if body is None else json.dumps(body))
            answer = connection.getresponse()
            return answer, answer.read()

    def get(self, path: str) -> Any:
        """Reads JSON."""
        answer, text = self.ask("GET", path)
        if answer.status != 200:
            raise ValueError(f"{self.name}: GET {path}: {answer.status} {text[:200]!r}")
        return json.loads(text)

    def put(self, path: str, body: Any) -> None:
        """Sends a write that has to succeed."""
        try:
            answer, text = self.ask("PUT", path, body, LIMIT_S)
        except (OSError, http.client.HTTPException) as error:
            raise Failed(f"{self.name}: PUT {path}: {error!r}") from error
        if answer.status != 200:
            raise Failed(f"{self.name}: PUT {path}: {answer.status} {text[:200]!r}")

    def writes(self) -> bool:
        """Returns whether a client can write a key."""
        answer, text = self.ask("PUT", "/v1/kv/bench", "value")
        return answer.status == 200 and text.strip() == b"true"

    def listens(self) -> bool:
        """Returns whether clients can connect."""
        socket.create_connection((self.address, HTTP), 5).close()
        return True

    def instances(self, service: str) -> int:
        """Returns the number of addresses in the answer to a DNS query."""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.settimeout(5)
            client.sendto(query(service), (self.address, DNS))
            found = addresses_in(client.recv(4096))
        if found is None:
            raise ValueError(f"{self.name}: DNS reports an error")
        return found


class LinkedHost(Host):
    """A host with a network namespace of its own, and a link to the bridge."""

    def __init__(self, name: str, address: str, work: str) -> None:
        super().__init__(name, address, work)
        self.entry = ["ip", "netns", "exec", name]
        ip(f"netns add {name}")
        ip(f"-n {name} link set lo up")
        ip(f"link add {name} type veth peer name eth0 netns {name}")
        ip(f"-n {name} address add {address}/16 dev eth0")
        ip(f"-n {name} link set eth0 up")
        ip(f"link set {name} master bridge0 up")

    def disconnect(self) -> None:
        """Lets the link of the host fail. Nothing closes its connections."""
        ip(f"link set {self.name} down")

    def restart(self) -> None:
        """Starts the host again after any failure."""
        self.kill()
        ip(f"link set {self.name} up")
        self.start()

    def uses(self, server: Host) -> bool:
        """Returns whether this agent is connected to the server."""
        remote = f"{socket.inet_aton(server.address)[::-1].hex().upper()}:{RPC:04X}"
        with open(f"/proc/{self.pid}/net/tcp", encoding="ascii") as file:
            # The third column is the remote address, and the fourth one the state: 01 is an established connection.
            return any(line.split()[2:4] == [remote, "01"] for line in file)
