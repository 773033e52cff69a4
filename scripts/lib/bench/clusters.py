"""Starts three servers of each system that scripts/bench compares. All of them listen on loopback."""

import abc
import contextlib
import dataclasses
import json
import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from typing import Any

ROOT = str(pathlib.Path(__file__).resolve().parents[3])
# The default directory of the programs, unless --bin is given.
BUILT = os.path.join(ROOT, "target/release")
# Timeout in seconds. Every operation is shorter.
LIMIT = 300
READY_S = 60
# Requests in this time are not counted.
WARMUP_S = 1


@dataclasses.dataclass(frozen=True)
class Load:
    """Clients that read and write random keys. Each sends its next request after the reply to the last one."""

    clients: int
    write_percent: int = 0
    # Each server answers reads from its own state. Other reads are linearizable.
    is_stale: bool = False
    # All clients use the leader. Otherwise they are distributed over the three servers.
    is_at_leader: bool = False


def answer(url: str, body: bytes | None = None) -> Any:
    """Returns the JSON answer to a GET, or to a POST with this body."""
    request = urllib.request.Request(url, data=body, headers={"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=10) as found:
        return json.load(found)


class Cluster(abc.ABC):
    """Three servers of one system."""

    name: str
    program: str
    urls: list[str]

    @property
    @abc.abstractmethod
    def pids(self) -> list[int]:
        """The process ids of the servers."""

    @abc.abstractmethod
    def find_leader(self) -> int:
        """Returns the position of the leader, or fails if there is none."""

    @abc.abstractmethod
    def fill_command(self, keys: int) -> list[str]:
        """Returns the command that writes every key once."""

    @abc.abstractmethod
    def load_command(self, load: Load, keys: int, seconds: int) -> list[str]:
        """Returns the command that applies a load."""

    @abc.abstractmethod
    def stop(self) -> None:
        """Ends all servers."""

    @abc.abstractmethod
    def disk(self, node: int) -> str:
        """Returns the data directory."""

    @abc.abstractmethod
    def applied(self, node: int) -> int:
        """Returns the last log entry in the state of a server."""

    @abc.abstractmethod
    def restart(self, node: int) -> None:
        """Starts a server that was killed."""

    @abc.abstractmethod
    def read(self, node: int) -> None:
        """Reads a key linearizably, or raises OSError."""

    @abc.abstractmethod
    def save(self, file: str) -> None:
        """Saves a snapshot of the leader."""

    @abc.abstractmethod
    def restore(self, file: str) -> None:
        """Replaces all keys by those of a snapshot."""

    def leader(self) -> int:
        """Returns the position of the leader. Waits until the cluster has a leader."""
        end = time.monotonic() + READY_S
        while time.monotonic() < end:
            with contextlib.suppress(OSError, ValueError, TypeError):
                return self.find_leader()
            time.sleep(0.2)
        sys.exit(f"{self.name} has no leader after {READY_S} s")

    def wait_until_settled(self) -> None:
        """Waits for work that the servers do only after a start or a bulk load."""

    def wait_until_started(self) -> None:
        """Waits for the first leader. If that fails, the servers are stopped."""
        try:
            self.leader()
        except BaseException:
            self.stop()
            raise


class ConsulApi(Cluster):
    """A cluster with the HTTP API of Consul, which `konsulctl bench` measures."""

    ctl: str

    @property
    @abc.abstractmethod
    def dns(self) -> tuple[str, int]:
        """The address of DNS."""

    def bench(self, *words: str, urls: list[str] | None = None) -> list[str]:
        """Returns a command of `konsulctl bench`."""
        return [self.ctl, "--server", ",".join(urls or self.urls), "--timeout", "60s", "bench", *words, "--json"]

    def read(self, node: int) -> None:
        answer(f"{self.urls[node]}/v1/kv/bench/00000000?consistent")

    def save(self, file: str) -> None:
        with urllib.request.urlopen(f"{self.urls[self.leader()]}/v1/snapshot", timeout=LIMIT) as found, open(file, "wb") as out:
            shutil.copyfileobj(found, out, 1 << 20)

    def restore(self, file: str) -> None:
        url, headers = f"{self.urls[self.leader()]}/v1/snapshot", {"Content-Length": str(os.path.getsize(file))}
        with open(file, "rb") as content:
            chunks = iter(lambda: content.read(1 << 20), b"")
            urllib.request.urlopen(urllib.request.Request(url, chunks, headers, method="PUT"), timeout=LIMIT).close()

    def fill_command(self, keys: int) -> list[str]:
        return self.bench("load", "--keys", str(keys))

    def load_command(self, load: Load, keys: int, seconds: int) -> list[str]:
        mode = [] if load.write_percent == 100 else ["--mode", "stale" if load.is_stale else "strong"]
        kinds = {0: ["get"], 100: ["put"]}
        kind = kinds.get(load.write_percent, ["mixed", "--write-percent", str(load.write_percent)])
        urls = [self.urls[self.leader()]] if load.is_at_leader else self.urls
        return self.bench(*kind, *mode, "--clients", str(load.clients), "--keys", str(keys), "--keep", *window(seconds), urls=urls)


def window(seconds: int) -> list[str]:
    """Returns the options of the closed loops of `konsulctl bench`."""
    return ["--duration", f"{seconds}s", "--warmup", f"{WARMUP_S}s", "--spread"]


class Konsul(ConsulApi):
    """Three nodes with mutual TLS between them, which scripts/demo starts."""

    def __init__(self, work: str, programs: str, name: str = "Konsul") -> None:
        self.name = name
        self.program = os.path.join(programs, "konsuld")
        self.ctl = os.path.join(programs, "konsulctl")
        directory = os.path.join(work, name.lower())
        command = [os.path.join(ROOT, "scripts/demo"), "--keep", "--json", "--bin", programs, "--dir", directory]
        # The other systems run without access control, too.
        environment = os.environ | {"KONSUL_CLUSTER_OPEN": "true"}
        self.demo = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        try:
            line = self.demo.stdout and self.demo.stdout.readline()
        except BaseException:
            self.demo.terminate()
            self.demo.wait()
            raise
        if not line:
            sys.exit("scripts/demo did not start; run it by itself to see why")
        self.nodes = json.loads(line)["nodes"]
        self.urls = [node["http"] for node in self.nodes]

    @property
    def pids(self) -> list[int]:
        return [node["pid"] for node in self.nodes]

    @property
    def dns(self) -> tuple[str, int]:
        """The address of DNS, which only one node of the demo serves."""
        for url in self.urls:
            for found in answer(f"{url}/v1/cluster/status")["node"]["listening"]:
                if found["name"] == "dns":
                    host, port = found["address"].rsplit(":", 1)
                    return host, int(port)
        sys.exit("no node serves DNS: another program has 127.0.0.1:8600")

    def disk(self, node: int) -> str:
        return str(self.nodes[node]["data_dir"])

    def transfer_snapshot(self, *options: str) -> None:
        """Runs curl on the admin socket of the leader, because backups are administration."""
        curl = ["curl", "--silent", "--show-error", "--fail", "--max-time", str(LIMIT), "--noproxy", "*"]
        socket_path = self.nodes[self.leader()]["admin_socket"]
        subprocess.run([*curl, "--unix-socket", socket_path, *options, "http://localhost/v1/snapshot"], check=True)

    def save(self, file: str) -> None:
        self.transfer_snapshot("--output", file)

    def restore(self, file: str) -> None:
        self.transfer_snapshot("--upload-file", file, "--output", os.devnull)

    def wait_until_settled(self) -> None:
        # While a server prepares a segment of its log, every fourth write waits for another flush.
        while any(next(pathlib.Path(self.disk(node)).rglob("prepared.tmp"), None) for node in range(3)):
            time.sleep(0.1)

    def applied(self, node: int) -> int:
        return int(answer(f"{self.urls[node]}/v1/cluster/status")["node"]["applied_index"])

    def find_leader(self) -> int:
        url = answer(f"{self.urls[0]}/v1/cluster/leader")["http"]
        return [own.rstrip("/") for own in self.urls].index(url.rstrip("/"))

    def restart(self, node: int) -> None:
        # scripts/demo is the parent of the old process, which may remain as a zombie.
        while runs(self.pids[node]):
            time.sleep(0.005)
        directory = os.path.dirname(self.disk(node))
        command = [self.program, "--config", self.nodes[node]["config"]]
        if not os.path.exists(self.disk(node)):
            # The node has lost its certificate with its data, so it joins like a new one, as soon as the leader misses the old one.
            token = os.path.join(directory, f"join-{node}.token")
            with open(token, "w", encoding="utf-8") as file:
                generate = [self.ctl, "--server", f"unix://{self.nodes[node - 1]['admin_socket']}", "cluster", "generate-token"]
                subprocess.run(generate, stdout=file, stderr=subprocess.DEVNULL, check=True)
            command += ["--set", f"cluster.join_token_file={token}"]
        with open(os.path.join(directory, f"restart-{node}.log"), "a", encoding="utf-8") as log:
            self.nodes[node]["pid"] = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True).pid

    def stop(self) -> None:
        """Stops all nodes."""
        for pid in self.pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        self.demo.send_signal(signal.SIGTERM)
        self.demo.wait()
        # Nodes that `restart` has started are no children of scripts/demo.
        while any(runs(pid) for pid in self.pids):
            time.sleep(0.05)


def consul_server_settings(program: str, ports: dict[str, int]) -> dict[str, Any]:
    """Returns the settings of a server with these ports: its shortest timeouts, and its faster log if it has one."""
    version = subprocess.run([program, "version"], capture_output=True, text=True, check=True).stdout
    settings: dict[str, Any] = {"server": True, "performance": {"raft_multiplier": 1}, "ports": ports}
    if (found := re.search(r"v1\.(\d+)", version)) and int(found[1]) >= 15:
        settings |= {"raft_logstore": {"backend": "wal"}, "ports": {**ports, "grpc_tls": -1}}
    return settings


class Consul(ConsulApi):
    """Three servers of Consul with its shortest timeouts."""

    name = "Consul"

    def __init__(self, work: str, program: str, ctl: str) -> None:
        self.program, self.ctl = program, ctl
        self.work = os.path.join(work, "consul")
        os.makedirs(self.work)
        ports = free_ports(12)[::4]
        self.dns_port = ports[0] + 3
        self.urls = [f"http://127.0.0.1:{port}" for port in ports]
        self.raft = [f"127.0.0.1:{port + 1}" for port in ports]
        for node, port in enumerate(ports):
            own = {"http": port, "server": port + 1, "serf_lan": port + 2, "serf_wan": -1, "dns": port + 3, "grpc": -1}
            config = {
                **consul_server_settings(program, own),
                "bootstrap_expect": 3,
                "node_name": f"c{node}",
                "data_dir": self.disk(node),
                "bind_addr": "127.0.0.1",
                "client_addr": "127.0.0.1",
                "log_level": "err",
                "disable_update_check": True,
                "retry_join": [f"127.0.0.1:{other + 2}" for other in ports],
                "limits": {"http_max_conns_per_client": 15000},
            }
            with open(os.path.join(self.work, f"{node}.json"), "w", encoding="utf-8") as file:
                json.dump(config, file)
        self.processes = [self.start(node) for node in range(3)]
        self.wait_until_started()

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self.processes]

    @property
    def dns(self) -> tuple[str, int]:
        return "127.0.0.1", self.dns_port

    def start(self, node: int) -> subprocess.Popen[bytes]:
        """Starts a server, and returns its process."""
        with open(os.path.join(self.work, f"{node}.log"), "a", encoding="utf-8") as log:
            command = [self.program, "agent", "-config-file", os.path.join(self.work, f"{node}.json")]
            return subprocess.Popen(command, stdout=log, stderr=log)

    def disk(self, node: int) -> str:
        return os.path.join(self.work, f"data{node}")

    def applied(self, node: int) -> int:
        # This is not a read, because a server without a known leader forwards even stale reads to another server.
        return int(answer(f"{self.urls[node]}/v1/agent/self")["Stats"]["raft"]["applied_index"])

    def find_leader(self) -> int:
        """Returns the position of the leader, or fails if a server does not know it."""
        (address,) = {answer(f"{url}/v1/status/leader") for url in self.urls}
        return self.raft.index(address)

    def restart(self, node: int) -> None:
        self.processes[node].wait()
        self.processes[node] = self.start(node)

    def stop(self) -> None:
        """Kills all servers."""
        kill(self.processes)
        # Consul 1.8 always creates this directory at its start, whatever TMPDIR contains, and never uses it.
        with contextlib.suppress(OSError):
            os.rmdir("/tmp/consul-test")


class Etcd(Cluster):
    """Three servers of etcd with default settings, except for a limit of the data that the measurements could reach."""

    name = "etcd"

    def __init__(self, work: str, program: str, client: str) -> None:
        self.work, self.program, self.client = work, program, client
        ports = free_ports(6)
        self.urls = [f"http://127.0.0.1:{port}" for port in ports[::2]]
        self.peers = [f"http://127.0.0.1:{port}" for port in ports[1::2]]
        self.processes = [self.start(node, "new") for node in range(3)]
        self.wait_until_started()

    def member_options(self, node: int) -> list[str]:
        """Returns the options that a start and a restore have in common."""
        cluster = ",".join(f"e{other}={peer}" for other, peer in enumerate(self.peers))
        return [
            "--name",
            f"e{node}",
            "--data-dir",
            self.disk(node),
            "--initial-cluster",
            cluster,
            "--initial-advertise-peer-urls",
            self.peers[node],
        ]

    def start(self, node: int, state: str) -> subprocess.Popen[bytes]:
        """Starts a server of a new or an existing cluster."""
        command = [
            self.program,
            *self.member_options(node),
            "--initial-cluster-state",
            state,
            "--log-level",
            "error",
            "--listen-client-urls",
            self.urls[node],
            "--advertise-client-urls",
            self.urls[node],
            "--listen-peer-urls",
            self.peers[node],
            "--quota-backend-bytes",
            str(8 << 30),
        ]
        with open(f"{self.disk(node)}.log", "a", encoding="utf-8") as log:
            return subprocess.Popen(command, stdout=log, stderr=log)

    def tool(self, name: str, *words: str) -> list[str]:
        """Returns a command of etcdctl or etcdutl, which are beside the server's program."""
        return [os.path.join(os.path.dirname(self.program), name), *words]

    def disk(self, node: int) -> str:
        return os.path.join(self.work, f"etcd{node}")

    def applied(self, node: int) -> int:
        return int(answer(f"{self.urls[node]}/v3/maintenance/status", b"{}")["raftAppliedIndex"])

    def read(self, node: int) -> None:
        answer(f"{self.urls[node]}/v3/kv/range", b'{"key": "YQ=="}')

    def restart(self, node: int) -> None:
        self.processes[node].wait()
        if not os.path.exists(self.disk(node)):
            members = f"{self.urls[node - 1]}/v3/cluster/member"
            old = next(member["ID"] for member in answer(f"{members}/list", b"{}")["members"] if member["name"] == f"e{node}")
            answer(f"{members}/remove", json.dumps({"ID": old}).encode())
            answer(f"{members}/add", json.dumps({"peerURLs": [self.peers[node]]}).encode())
        self.processes[node] = self.start(node, "existing")

    def save(self, file: str) -> None:
        subprocess.run(
            self.tool("etcdctl", "--endpoints", self.urls[self.leader()], "snapshot", "save", file), capture_output=True, check=True
        )

    def restore(self, file: str) -> None:
        self.stop()
        for node in range(3):
            shutil.rmtree(self.disk(node))
        commands = [self.tool("etcdutl", "snapshot", "restore", file, *self.member_options(node)) for node in range(3)]
        restores = [subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) for command in commands]
        if {restore.wait() for restore in restores} != {0}:
            sys.exit(f"{' '.join(commands[0])} has failed")
        self.processes = [self.start(node, "new") for node in range(3)]

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self.processes]

    def find_leader(self) -> int:
        """Returns the position of the leader, or fails if there is none or a server does not answer."""
        found = [answer(f"{url}/v3/maintenance/status", b"{}") for url in self.urls]
        return [status["header"]["member_id"] for status in found].index(found[0].get("leader"))

    def command(self, urls: list[str], *words: str) -> list[str]:
        """Returns a command of the load program."""
        return [self.client, "--servers", ",".join(url.removeprefix("http://") for url in urls), *words]

    def fill_command(self, keys: int) -> list[str]:
        return self.command(self.urls, "--keys", str(keys), "--fill")

    def load_command(self, load: Load, keys: int, seconds: int) -> list[str]:
        urls = [self.urls[self.leader()]] if load.is_at_leader else self.urls
        stale = ["--stale"] if load.is_stale else []
        return self.command(
            urls,
            "--clients",
            str(load.clients),
            "--keys",
            str(keys),
            "--write-percent",
            str(load.write_percent),
            "--seconds",
            str(seconds),
            "--warmup",
            str(WARMUP_S),
            *stale,
        )

    def stop(self) -> None:
        """Kills all servers."""
        kill(self.processes)


def kill(processes: list[subprocess.Popen[bytes]]) -> None:
    """Kills processes, and waits for their end."""
    for process in processes:
        process.kill()
        process.wait()


def runs(pid: int) -> bool:
    """Returns whether a process still runs. Threads of a zombie may still hold its files, so they count, too."""
    try:
        with open(f"/proc/{pid}/stat", encoding="utf-8") as file:
            return file.read().rsplit(")", 1)[1].split()[0] != "Z" or len(os.listdir(f"/proc/{pid}/task")) > 1
    except OSError:
        return False


def fetched(function: str) -> str:
    """Returns the path of a program that a function of scripts/lib/consul.bash fetches."""
    command = ["bash", "-c", f'. "$0/scripts/lib/consul.bash" && {function} "$0"', ROOT]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def free_ports(count: int) -> list[int]:
    """Returns this many consecutive ports on which nothing listens."""
    for base in range(24500, 32000, 100):
        try:
            for port in range(base, base + count):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            return list(range(base, base + count))
        except OSError:
            continue
    sys.exit("no free ports between 24500 and 32000")
