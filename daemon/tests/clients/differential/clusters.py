"""Starts a server and an agent of each product, with access control, and with the same names and ids."""

import contextlib
import json
import os
import pathlib
import subprocess
import uuid

from frame.cluster import Cluster, Node, own_port, until

from .dice import MEMBERS
from .request import Json
from .side import Ports, Side
from .wire import Http

# One request arrives at a time, so further threads and frequent garbage collections only cost processor time.
THRIFTY_GO = {"GOMAXPROCS": "1", "GOGC": "800"}


def start_konsul(directory: pathlib.Path, cleanup: contextlib.ExitStack) -> Side:
    cluster, ports = Cluster(directory, count=0), {}
    cleanup.callback(cluster.stop)
    server, agent = Node(1, directory), Node(2, directory)
    cluster.servers.append(server)
    cluster.agents.append(agent)
    # A busy machine must not change the health of the agent.
    of_server = {"peer.listen": server.rpc, "peer.advertise": server.rpc, "cluster.critical_after": "10m", "raft.timing": "wan"}
    for host, node, role, settings in (("server", server, "voter", of_server), ("agent", agent, "agent", {})):
        node.program = pathlib.Path(os.environ.get(f"KONSUL_TEST_{host.upper()}_PROGRAM", node.program))
        ports[host] = Ports(http=int(node.address.split(":")[1]), dns=own_port())
        cluster.enter(node, role, settings | {"dns.listen": [f"127.0.0.1:{ports[host].dns}"]})
    until("Konsul has both hosts", lambda: len(server.get("/v1/health/state/passing")) == len(MEMBERS))
    # Local lookups would hide whether rules apply as in Consul.
    cluster.guard("--anonymous=none")
    until("the agent of Konsul checks tokens", lambda: get(ports["agent"].http, "agent/self", "") is None)
    return cleanup.enter_context(contextlib.closing(Side(ports, server.token)))


def run_consul(
    program: pathlib.Path, directory: pathlib.Path, settings: dict[str, Json], cleanup: contextlib.ExitStack, is_dev: bool = True
) -> subprocess.Popen[bytes]:
    """Starts one process of Consul. With `is_dev`, a server forms a cluster of its own."""
    config = directory / f"consul-{settings['node_name']}.json"
    common = {
        "log_level": "warn",
        "data_dir": str(config.with_suffix("")),
        "retry_interval": "100ms",
        "connect": {"enabled": False},
        "disable_coordinates": True,
        "disable_update_check": True,
        # No timer may change a result: hosts never fail, and new output alone is never written.
        "gossip_lan": {"probe_interval": "100h"},
        "check_update_interval": "100h",
    }
    config.write_text(json.dumps(common | settings))
    with config.with_suffix(".log").open("w") as log:
        process = subprocess.Popen(
            [program, "agent", *(["-dev"] if is_dev else []), f"-config-file={config}"],
            env=os.environ | THRIFTY_GO,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    return process


def start_consul(program: pathlib.Path, node_ids: dict[str, str], directory: pathlib.Path, cleanup: contextlib.ExitStack) -> Side:
    secret, gossip = str(uuid.uuid4()), {host: own_port() for host in MEMBERS}
    ports = {host: Ports(http=own_port(), dns=own_port()) for host in MEMBERS}
    for host, name in MEMBERS.items():
        settings = {
            "node_name": name,
            "node_id": node_ids[name],
            "server": host == "server",
            "ports": {
                "http": ports[host].http,
                "dns": ports[host].dns,
                "serf_lan": gossip[host],
                "server": own_port(),
                "serf_wan": -1,
                "grpc": -1,
            },
            "retry_join": [] if host == "server" else [f"127.0.0.1:{gossip['server']}"],
            # The agent caches no permissions, so that no timer changes a result.
            "acl": {
                "enabled": True,
                "default_policy": "deny",
                "tokens": {"master": secret, "agent": secret},
                "token_ttl": "1ns",
                "policy_ttl": "1ns",
                "role_ttl": "1ns",
            },
        }
        run_consul(program, directory, settings, cleanup)
        # An agent that joins a server with a leader uses tokens at once. Otherwise it tries again later.
        until(f"the {host} of Consul accepts tokens", lambda host=host: get(ports[host].http, "acl/token/self", secret))

    def is_complete() -> bool:
        # Anti-entropy adds the metadata.
        nodes, checks = (get(ports["agent"].http, path, secret) or [] for path in ("catalog/nodes", "health/state/passing"))
        return sum(bool(node["Meta"]) for node in nodes) == len(checks) == len(MEMBERS)

    until("Consul has both hosts", is_complete)
    return cleanup.enter_context(contextlib.closing(Side(ports, secret)))


def get(port: int, path: str, secret: str) -> Json:
    """Returns the JSON of a response, or None if the request was refused."""
    with contextlib.closing(Http(port)) as connection:
        status, _, text = connection.ask("GET", path, secret, "")
    return json.loads(text) if status == 200 else None


def start(program: pathlib.Path, directory: pathlib.Path, cleanup: contextlib.ExitStack) -> tuple[Side, Side]:
    """Returns Consul and Konsul."""
    konsul = start_konsul(directory, cleanup)
    node_ids = {node["Node"]: node["ID"] for node in konsul.administer("GET", "catalog/nodes")}
    return start_consul(program, node_ids, directory, cleanup), konsul
