"""Three servers of Konsul or Consul with their agents, for measurements."""

import contextlib
import http.client
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Generic, TypeVar

from bench.clusters import consul_server_settings
from hosts import DNS, HTTP, LIMIT_S, RPC, Failed, Host

T = TypeVar("T")
H = TypeVar("H", bound=Host)
SERVERS = 3
# The services that each agent has.
IDLE_SERVICES = 3


class System(Generic[H]):
    """The servers and agents of one system."""

    name: str

    def __init__(self, servers: list[H], agents: list[H]) -> None:
        self.servers, self.agents = servers, agents

    def configure_servers(self) -> None:
        """Sets the commands of the servers."""
        raise NotImplementedError

    def configure_agents(self) -> None:
        """Sets the commands of the agents, while the servers run."""
        raise NotImplementedError

    def until(self, what: str, look: Callable[[], T], pause_s: float = 0.05) -> T:
        """Waits until `look` returns something true, and returns that."""
        began, seen = time.monotonic(), ""
        while True:
            try:
                if found := look():
                    return found
                seen = "not yet"
            except (OSError, ValueError, http.client.HTTPException) as error:
                seen = repr(error)
            for host in (*self.servers, *self.agents):
                if host.process is not None and host.process.poll() is not None:
                    raise Failed(f"{host.name} has ended with exit code {host.process.returncode}")
            if time.monotonic() - began > LIMIT_S:
                raise Failed(f"{self.name}: waited {LIMIT_S} s until {what}; last seen: {seen}")
            time.sleep(pause_s)

    def start_servers(self) -> None:
        """Starts the servers one after the other, because Consul looks for the others only once in 30 s."""
        self.configure_servers()
        for server in self.servers:
            server.start()
            self.until(f"{server.name} listens", server.listens)

    def find_leader(self) -> H | None:
        """Returns the leader if all servers agree that all of them vote and are healthy."""
        leaders: set[str] = set()
        for server in self.servers:
            members = server.get("/v1/operator/raft/configuration")["Servers"]
            voters = [member for member in members if member["Voter"]]
            passing = server.get("/v1/health/service/consul?passing")
            if not len(members) == len(voters) == len(passing) == SERVERS:
                return None
            leaders.update(member["Address"].split(":")[0] for member in members if member["Leader"])
        return next((server for server in self.servers if leaders == {server.address}), None)

    def leader(self) -> H:
        """Waits until all servers are healthy, and returns the leader."""
        leader = self.until("all servers vote and have a leader", self.find_leader)
        assert leader is not None
        return leader

    def start_agents(self, agents: list[H]) -> None:
        """Starts these agents, and registers the services of their hosts."""
        for agent in agents:
            agent.start()
        for agent in agents:
            self.until(f"a client can write through {agent.name}", agent.writes)
        hosts = len(self.servers) + sum(agent.process is not None for agent in self.agents)
        self.until(f"the catalog has {hosts} hosts", lambda: len(self.servers[0].get("/v1/catalog/nodes")) == hosts)

        def register(agent: Host) -> None:
            for n in range(IDLE_SERVICES):
                agent.put("/v1/agent/service/register", {"Name": f"idle{n}", "Port": 80})

        with ThreadPoolExecutor() as pool:
            list(pool.map(register, agents))

    def servers_s(self) -> float:
        """Returns the processor time of all servers."""
        return sum(server.processor_s() for server in self.servers)

    def stop(self) -> None:
        """Kills all processes."""
        hosts = (*self.agents, *self.servers)
        # All get the signal first, because on an overloaded machine each takes long to end.
        for process in (host.process for host in hosts if host.process is not None):
            process.kill()
        for host in hosts:
            host.kill()


class Konsul(System[H]):
    """Konsul. The servers form their cluster, and the agents join it, with tokens in files."""

    name = "konsul"

    def __init__(self, servers: list[H], agents: list[H], programs: str, datacenter: str = "dc1") -> None:
        super().__init__(servers, agents)
        self.programs, self.datacenter = programs, datacenter
        # Consul runs without access control, too. All hosts inherit this variable.
        os.environ["KONSUL_CLUSTER_OPEN"] = "true"

    def konsulctl(self, *words: str) -> str:
        """Returns the output of a command."""
        command = [os.path.join(self.programs, "konsulctl"), *words]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise Failed(f"{' '.join(command)}: {done.stderr.strip()}")
        return done.stdout

    def administer(self, *words: str) -> str:
        """Returns the output of a command that an administrator runs on the first server."""
        return self.konsulctl("--server", f"unix://{self.servers[0].dir}/admin.sock", *words)

    def configure(self, host: Host, token: str, more: str = "") -> None:
        """Writes the configuration and the token of a host."""
        config, token_file = os.path.join(host.dir, "konsul.toml"), os.path.join(host.dir, "token")
        with open(os.open(token_file, os.O_WRONLY | os.O_CREAT, 0o600), "w", encoding="ascii") as file:
            file.write(token)
        with open(config, "w", encoding="utf-8") as file:
            file.write(f"""[node]
name = "{host.name}"
[storage]
data_dir = "{host.dir}/data"
[peer]
listen = "{host.address}:{RPC}"
[http]
datacenter = "{self.datacenter}"
listen = ["{host.address}:{HTTP}"]
admin_socket = "{host.dir}/admin.sock"
[dns]
listen = ["{host.address}:{DNS}"]
[cluster]
join_token_file = "{token_file}"
{more}""")
        host.command = [os.path.join(self.programs, "konsuld"), "--config", config]

    def configure_servers(self) -> None:
        token = self.konsulctl("cluster", "generate-token", "--bootstrap", "--nodes", str(SERVERS))
        seeds = ", ".join(f'"{server.address}:{RPC}"' for server in self.servers)
        for server in self.servers:
            # Hosts on loopback connect from one address, which may try to join 60 times per minute by default.
            self.configure(server, token, f"open = true\njoin_rate = 0\n[discovery]\nseeds = [{seeds}]\n")
            # If a server shared the pages of its program with thousands of agents, it would wait whenever the kernel examines one of them.
            server.command[0] = shutil.copy(server.command[0], server.dir)

    def configure_agents(self) -> None:
        token = self.administer("cluster", "generate-token", "--role", "agent")
        for agent in self.agents:
            self.configure(agent, token)


class Consul(System[H]):
    """Consul, whose agents are called clients."""

    name = "consul"

    def __init__(self, servers: list[H], agents: list[H], program: str) -> None:
        super().__init__(servers, agents)
        self.program = program

    def configure(self, host: Host, more: dict[str, Any]) -> None:
        """Writes the configuration of a host."""
        config = os.path.join(host.dir, "consul.json")
        settings = {
            "node_name": host.name,
            "data_dir": os.path.join(host.dir, "data"),
            "bind_addr": host.address,
            "client_addr": host.address,
            "retry_join": [server.address for server in self.servers],
            "disable_update_check": True,
            **more,
        }
        with open(config, "w", encoding="utf-8") as file:
            json.dump(settings, file)
        host.command = [self.program, "agent", "-config-file", config]

    def configure_servers(self) -> None:
        for server in self.servers:
            self.configure(server, {**consul_server_settings(self.program, {}), "bootstrap_expect": SERVERS})

    def configure_agents(self) -> None:
        for agent in self.agents:
            # By default, Consul accepts 200 connections from one address.
            self.configure(agent, {"limits": {"http_max_conns_per_client": 15_000}})

    def stop(self) -> None:
        super().stop()
        # Consul 1.8 always creates this directory at its start, and never uses it.
        with contextlib.suppress(OSError):
            os.rmdir("/tmp/consul-test")


def report_logs(systems: list[System[H]], error: str) -> None:
    """Prints the ends of the logs of the servers and of the agent in the error, because the logs are deleted."""
    for system in systems:
        for host in (*system.servers, *(agent for agent in system.agents if agent.name in re.findall(r"[\w-]+", error))):
            with contextlib.suppress(OSError), open(host.log, encoding="utf-8", errors="replace") as log:
                print(
                    f"=== the end of the log of {host.name}", *(line.rstrip() for line in log.readlines()[-8:]), sep="\n", file=sys.stderr
                )
