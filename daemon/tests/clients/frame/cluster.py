"""Real nodes on free ports of this host."""

import json
import os
import pathlib
import random
import shutil
import signal
import socket
import subprocess
import time
import urllib.error
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parents[4]
PATIENCE_S = 60
# If this variable is set, the clients use agents.
AGENT = "KONSUL_TEST_AGENT"


def until(what, look, patience=PATIENCE_S):
    """Waits until `look` returns something true, and returns it."""
    began, why = time.monotonic(), ""
    while time.monotonic() < began + patience:
        try:
            found = look()
            if found:
                return found
        except (OSError, ValueError) as error:
            why = f" ({error})"
        # Some looks start programs, so the pause grows with the wait.
        time.sleep(min(0.05 + (time.monotonic() - began) / 10, 0.5))
    raise AssertionError(f"{what}: not within {patience} s{why}")


# The sockets whose names claim the ports of this process.
CLAIMS = []


def own_port():
    """A port that no other test and no outgoing connection takes: it is below those that the kernel chooses, and stays claimed."""
    while True:
        port = random.randrange(10000, 32000)
        claim = socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0konsul-test-port-{port}")
            # Another program of this machine may listen there.
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", port))
        except OSError:
            claim.close()
            continue
        CLAIMS.append(claim)
        return port


def own_network():
    """Returns the command line that gives a command its own network and processes; all of them end with it."""
    if os.geteuid() != 0:
        return []
    return [
        "unshare",
        "--net",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
        # The shell keeps running, because it becomes the parent of orphaned processes and has to reap them.
        "sh",
        "-c",
        'ip link set lo up && { "$@" & wait $!; }',
        "sh",
    ]


class Node:
    """One konsuld."""

    def __init__(self, number, directory, suffix=""):
        self.number, self.name = number, f"n{number}{suffix}"
        self.address = f"127.0.0.1:{own_port()}"
        self.url = f"http://{self.address}"
        self.rpc = f"127.0.0.1:{own_port()}"
        self.config, self.log = directory / f"{self.name}.toml", directory / f"{self.name}.log"
        self.data = directory / self.name
        self.program = ROOT / "target/debug/konsuld"
        self.process = None
        # The tests have all permissions.
        self.token = ""
        # Whether a cluster that this node forms is open.
        self.is_open = True

    def configure(self, peers, settings):
        """Writes the configuration; `{n}` in a setting is the number of the node."""
        lines = {"node.name": self.name, "storage.data_dir": str(self.data), "http.listen": [self.address]}
        if len(peers) > 1:
            lines |= {"peer.listen": self.rpc, "peer.advertise": self.rpc, "tls.mode": "off"}
        lines |= settings
        text = "".join(f"{key} = {json.dumps(value)}\n".replace("{n}", str(self.number)) for key, value in lines.items())
        if len(peers) > 1:
            list_of = ", ".join(f'{{ id = {peer.number}, name = "{peer.name}", rpc = "{peer.rpc}" }}' for peer in peers)
            text += f"cluster.peers = [{list_of}]\n"
        self.config.write_text(text)

    def start(self):
        # konsuld rejects unknown variables with the prefix of its configuration.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("KONSUL_")}
        environment["KONSUL_CLUSTER_OPEN"] = json.dumps(self.is_open)
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [self.program, "--config", self.config], stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment
            )

    def is_ready(self):
        if self.process.poll() is not None:
            raise AssertionError(f"{self.name} ended with code {self.process.returncode}:\n{self.log.read_text()[-2000:]}")
        return self.get("/health/ready") is not None

    def get(self, path):
        """The body of an answer, from JSON if it is some."""
        request = urllib.request.Request(self.url + path, headers={"X-Consul-Token": self.token})
        with urllib.request.urlopen(request, timeout=10) as answer:
            body = answer.read()
            return json.loads(body) if "json" in answer.headers.get("Content-Type", "") else body

    def put(self, path, body=None):
        """Sends bytes as they are, and everything else as JSON."""
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data=data, method="PUT", headers={"X-Consul-Token": self.token})
        with urllib.request.urlopen(request, timeout=10) as answer:
            body = answer.read()
            return json.loads(body) if body else None

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)

    def stop(self):
        """Ends the node in order, as its service manager would."""
        self.process.terminate()
        self.process.wait(PATIENCE_S)

    def kill(self):
        self.process.kill()
        self.process.wait()


class Cluster:
    """One server, or several that speak to each other in the clear. `nodes` are those that the clients use.

    With agents, each server has one beside it for the clients, and the servers have certificates of their own.
    """

    def __init__(self, directory, count=1, settings=None, has_agents=False, is_open=True):
        settings = settings or {}
        self.servers = [Node(number, directory) for number in range(1, count + 1)]
        for server in self.servers:
            server.is_open = is_open
        has_agents = has_agents or os.environ.get(AGENT)
        self.agents = [Node(server.number, directory, "-agent") for server in self.servers] if has_agents else []
        self.nodes = self.agents or self.servers
        try:
            if self.agents:
                for server in self.servers:
                    # The DNS ports in the settings are for the clients.
                    own = {"peer.listen": server.rpc, "peer.advertise": server.rpc, "dns.listen": []}
                    self.enter(server, "voter", settings | own)
                for agent in self.agents:
                    self.enter(agent, "agent", settings | {"node.name": agent.name})
                return
            for node in self.nodes:
                node.configure(self.nodes, settings)
                node.start()
            for node in self.nodes:
                until(f"{node.name} is ready", node.is_ready)
        except AssertionError:
            self.stop()
            raise

    def enter(self, node, role, settings):
        """Starts a node. The first one forms the cluster, and the others join it with a token."""
        if node is not self.servers[0]:
            token = node.config.with_suffix(".token")
            token.touch(mode=0o600)
            token.write_text(self.konsulctl("cluster", "generate-token", "--role", role))
            settings = settings | {"cluster.join_token_file": str(token)}
        node.configure([], settings)
        node.start()
        until(f"{node.name} is ready", node.is_ready)

    def konsulctl(self, *words):
        """Returns the output of a command that runs with all permissions."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("KONSUL_", "CONSUL_"))}
        environment |= {"KONSUL_HTTP_ADDR": f"unix://{self.servers[0].data}/admin.sock"}
        done = subprocess.run(
            [ROOT / "target/debug/konsulctl", *words],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == 0, f"{words}: {done.stderr}"
        return done.stdout.strip()

    def guard(self, *options):
        """Closes the cluster if it is open, and gives the requests of the tests a management token."""
        self.konsulctl("acl", "enable", *options)
        root = self.konsulctl("acl", "token", "create", "--management", "--description=Initial Management Token")
        for node in [*self.servers, *self.agents]:
            node.token = root

    def addresses(self):
        return [node.address for node in self.nodes]

    def leader(self):
        """The server that leads, as the others see it; waits until there is one."""

        def look():
            for node in self.servers:
                if node.process.poll() is None:
                    try:
                        leader = node.get("/v1/cluster/status")["leader"]
                    except OSError, urllib.error.URLError:
                        continue
                    found = leader and [other for other in self.servers if other.name == leader["name"]]
                    if found and found[0].process.poll() is None:
                        return found[0]
            return None

        return until("there is a leader", look)

    def stop(self):
        """Ends the nodes and deletes their data, because even an empty node takes 128 MiB. Their logs stay."""
        for node in [*self.servers, *self.agents]:
            if node.process:
                node.kill()
            shutil.rmtree(node.data, ignore_errors=True)
