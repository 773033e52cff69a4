"""Two datacenters of each product, without access control: dc1 has a server and an agent, and dc2 has a server, called `remote`."""

import contextlib
import json
import pathlib
import re
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from frame.cluster import PATIENCE_S, Cluster, Node, own_port, until

from .clusters import get, run_consul
from .request import Json, Reply, Request
from .side import HEADERS, OPAQUE_HEADERS, UUID, Ports
from .wire import Dns, Http

NAMES = {"server": "n1", "agent": "n2", "remote": "n3"}
DATACENTERS = {"server": "dc1", "agent": "dc1", "remote": "dc2"}
LINK_POLICY = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } key_prefix "" { policy = "write" }'
# The time for which a blocking query has to ignore a change in the wrong datacenter.
QUIET_S = 0.5
SELF = ("Datacenter", "NodeName", "known_datacenters")
# The rest of these responses describes ports and gossip.
COMPARED_PARTS: dict[str, Callable[[Json], Json]] = {
    "agent/self": lambda body: {name: (body["Config"] | body["Stats"]["consul"]).get(name) for name in SELF},
    "agent/members": lambda body: body and sorted(member["Name"] for member in body),
}


def without_indexes(members: dict[str, Json]) -> dict[str, Json]:
    return members | {name: "present" for name in ("CreateIndex", "ModifyIndex") if members.get(name)}


class Federation:
    """Sends requests to one product. `<index>` is the last `X-Consul-Index`, and `<wan>` the address at which dc2 accepts other servers."""

    def __init__(self, ports: dict[str, Ports], wan: str, add_voter: Callable[[str], subprocess.Popen[bytes]]) -> None:
        """`add_voter` starts a second server beside the one of a host."""
        self.ports, self.values, self.add_voter = ports, {"wan": wan}, add_voter

    def lose_leader(self, host: str) -> None:
        """Takes the quorum from the datacenter of this server, which keeps running."""
        process, port = self.add_voter(host), self.ports[host].http

        def count_voters() -> int:
            return sum(server["Voter"] for server in (get(port, "operator/raft/configuration", "") or {"Servers": []})["Servers"])

        until("the second server votes", lambda: count_voters() == 2)
        process.kill()
        until("the leader is lost", lambda: get(port, "status/leader", "") == "")

    def send(self, request: Request) -> tuple[int, dict[str, str], str]:
        path = re.sub(r"<(\w+)>", lambda match: self.values[match[1]], request.path)
        with contextlib.closing(Http(self.ports[request.host].http)) as connection:
            return connection.ask(request.method, path, "", "" if request.body is None else json.dumps(request.body))

    def ask(self, request: Request) -> Reply:
        """Returns a reply without the ids and indexes that each cluster chooses for itself."""
        if request.method == "DNS":
            with contextlib.closing(Dns(self.ports[request.host].dns)) as dns:
                return dns.ask(*request.path.split("?"))
        status, headers, text = self.send(request)
        if request.binds and status == 200:
            self.values[request.binds] = json.loads(text)["ID"]
        shown = {name: headers[name] for name in (*HEADERS, "x-cache") if name in headers}
        shown |= {name: "present" for name in (*OPAQUE_HEADERS, "age") if name in headers}
        if index := headers.get("x-consul-index"):
            self.values["index"] = index
            if request.route.endswith("/execute") and index == "1":
                shown["x-consul-index"] = index
            elif request.method == "GET" and "dc=dc2" in request.path and request.route.startswith(("kv/", "catalog/", "health/")):
                is_of_dc2 = self.send(Request("GET", request.path, host="remote"))[1].get("x-consul-index") == index
                shown["x-consul-index"] = "that of dc2" if is_of_dc2 else "another one"
        text = UUID.sub("an id", text)
        is_json = text and headers.get("content-type") == "application/json"
        body = json.loads(text, object_hook=without_indexes) if is_json else text
        return Reply(status, shown, COMPARED_PARTS[request.route](body) if status == 200 and request.route in COMPARED_PARTS else body)

    def watch(self, path: str, host: str, ignored: Request, awaited: Request) -> Reply:
        """Returns the reply to a blocking query, during which these two changes happen."""
        self.ask(Request("GET", path, host=host))
        blocking = Request("GET", f"{path}&index={self.values['index']}&wait={PATIENCE_S}s", host=host)
        with ThreadPoolExecutor(1) as pool:
            reply = pool.submit(self.ask, blocking)
            self.ask(ignored)
            with contextlib.suppress(TimeoutError):
                reply.result(QUIET_S)
            assert not reply.done(), f"{blocking} has ended early: {reply.result()}"
            self.ask(awaited)
            return reply.result()


def server_settings(node: Node) -> dict[str, Json]:
    # A busy machine must not change the health of the agent.
    return {"peer.listen": node.rpc, "peer.advertise": node.rpc, "cluster.critical_after": "10m", "raft.timing": "wan"}


def start_konsul(directory: pathlib.Path, cleanup: contextlib.ExitStack) -> Federation:
    clusters, ports = {name: Cluster(directory, count=0) for name in ("dc1", "dc2")}, {}
    for cluster in clusters.values():
        cleanup.callback(cluster.stop)
    for number, (host, datacenter) in enumerate(DATACENTERS.items(), 1):
        cluster, node = clusters[datacenter], Node(number, directory)
        ports[host] = Ports(http=int(node.address.split(":")[1]), dns=own_port())
        settings: dict[str, Json] = {"http.datacenter": datacenter, "dns.listen": [f"127.0.0.1:{ports[host].dns}"]}
        if host == "agent":
            cluster.agents.append(node)
            cluster.enter(node, "agent", settings)
        else:
            cluster.servers.append(node)
            cluster.enter(node, "voter", settings | server_settings(node))
    dc1, dc2 = clusters.values()
    for user, used in ((dc1, dc2), (dc2, dc1)):
        user.konsulctl("cluster", "link", used.konsulctl("cluster", "generate-token", "--role", "datacenter"))
    policy = directory / "link.hcl"
    policy.write_text(LINK_POLICY)
    dc2.konsulctl("cluster", "link-policy", "dc1", "--set", str(policy))

    def add_voter(host: str) -> subprocess.Popen[bytes]:
        cluster, node = clusters[DATACENTERS[host]], Node(len(NAMES) + 1, directory)
        cluster.servers.append(node)
        cluster.enter(node, "voter", {"http.datacenter": DATACENTERS[host], "dns.listen": []} | server_settings(node))
        process: subprocess.Popen[bytes] | None = node.process
        assert process
        return process

    return Federation(ports, dc2.servers[0].rpc, add_voter)


def start_consul(program: pathlib.Path, directory: pathlib.Path, cleanup: contextlib.ExitStack) -> Federation:
    ports = {host: Ports(http=own_port(), dns=own_port()) for host in NAMES}
    lan, wan = ({host: own_port() for host in NAMES} for _ in range(2))
    for host, name in NAMES.items():
        gossip = {"serf_lan": lan[host], "serf_wan": wan[host]}
        settings = {
            "node_name": name,
            "datacenter": DATACENTERS[host],
            "server": host != "agent",
            "ports": {"http": ports[host].http, "dns": ports[host].dns, "server": own_port(), "grpc": -1} | gossip,
            "retry_join": [f"127.0.0.1:{lan['server']}"] if host == "agent" else [],
            "retry_join_wan": [f"127.0.0.1:{wan['server']}"] if host == "remote" else [],
            "retry_interval_wan": "100ms",
            "gossip_wan": {"probe_interval": "100h"},
            "autopilot": {"server_stabilization_time": "1s"},
        }
        run_consul(program, directory, settings, cleanup)

    def add_voter(host: str) -> subprocess.Popen[bytes]:
        settings = {
            "node_name": f"n{len(NAMES) + 1}",
            "datacenter": DATACENTERS[host],
            "server": True,
            "bind_addr": "127.0.0.1",
            # The other datacenter does not learn of it, so it keeps using the server that stays.
            "ports": {"http": -1, "dns": -1, "server": own_port(), "serf_lan": own_port(), "serf_wan": -1},
            "retry_join": [f"127.0.0.1:{lan[host]}"],
        }
        return run_consul(program, directory, settings, cleanup, is_dev=False)

    return Federation(ports, f"127.0.0.1:{wan['remote']}", add_voter)


def is_complete(federation: Federation) -> bool:
    """Returns whether each host sees all hosts as healthy, and with the metadata that Consul's anti-entropy adds."""
    for ports in federation.ports.values():
        nodes, checks = (
            [row for datacenter in ("dc1", "dc2") for row in get(ports.http, f"{path}?dc={datacenter}", "") or []]
            for path in ("catalog/nodes", "health/state/passing")
        )
        if not sum(bool(node["Meta"]) for node in nodes) == len(checks) == len(NAMES):
            return False
    return True


def start(program: pathlib.Path, directory: pathlib.Path, cleanup: contextlib.ExitStack) -> tuple[Federation, Federation]:
    """Returns Consul and Konsul."""
    consul, konsul = start_consul(program, directory, cleanup), start_konsul(directory, cleanup)
    until("Consul has all hosts", lambda: is_complete(consul))
    until("Konsul has all hosts", lambda: is_complete(konsul))
    return consul, konsul
