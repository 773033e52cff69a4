"""The same requests go to two federated datacenters of Consul 1.8.7 and to two linked clusters. The manual names every difference."""

import contextlib
import json
import pathlib
import re
import tempfile
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from consul_cli import CONSUL
from differential import federation, known
from differential.compare import Difference, differences
from differential.known import Condition, after, asks, statuses
from differential.request import Json, Reply, Request, Step
from frame.cluster import until

HEADING = "Several datacenters"

# Host, service, status of its check, and more members of the service. h1 is in dc1, and h2 in dc2.
INSTANCES: list[tuple[str, str, str, Json]] = [
    ("h1", "web", "passing", {}),
    ("h1", "slow", "warning", {}),
    ("h1", "down", "critical", {}),
    ("h1", "gone", "critical", {}),
    ("h1", "alias", "passing", {"Address": "db.service.dc2.consul"}),
    ("h2", "web", "passing", {"Tags": ["blue"]}),
    ("h2", "slow", "passing", {}),
    ("h2", "down", "passing", {}),
    ("h2", "gone", "critical", {}),
    ("h2", "db", "passing", {"Address": "192.0.2.22"}),
]

# The columns are the status that Consul returns, the method, the path and the body. A request goes to dc1, unless it begins with `dc2:`.
# Each table is sent through the agent and then through the server, so it removes what it creates.
READS = """
200 GET catalog/datacenters
200 GET catalog/datacenters?dc=nope
dc2: 200 GET catalog/datacenters
200 GET agent/members?wan=1
200 PUT kv/k "in dc1"
dc2: 200 PUT kv/k "in dc2"
200 GET kv/k?dc=
200 GET kv/k?dc=dc1
500 GET kv/k?dc=nope
500 GET kv/k?dc=DC1
500 GET kv/k?dc=DC2
500 GET health/service/web?dc=nope
200 GET kv/k?dc=dc2
200 GET kv/k?dc=dc2&index=<index>&wait=100ms
200 GET kv/k?dc=dc2&stale
200 GET kv/k?dc=dc2&consistent
200 GET kv/k?dc=dc2&raw
200 GET kv/?dc=dc2&keys
200 GET kv/?dc=dc2&recurse
404 GET kv/missing?dc=dc2
200 GET catalog/nodes?dc=dc2
200 GET catalog/services?dc=dc2
200 GET catalog/service/web?dc=dc2
200 GET catalog/service/missing?dc=dc2
200 GET catalog/node/h2?dc=dc2
200 GET catalog/node/h1?dc=dc2
200 GET catalog/node-services/h2?dc=dc2
200 GET health/node/h2?dc=dc2
200 GET health/checks/web?dc=dc2
200 GET health/state/critical?dc=dc2
200 GET health/service/missing?dc=dc2
200 GET health/service/web?dc=dc2
200 GET health/service/web?dc=dc2&index=<index>&wait=100ms
200 GET health/service/web?dc=dc2&stale
200 GET health/service/web?dc=dc2&consistent
200 GET health/service/web?dc=dc2&near=_agent
200 GET health/service/web?dc=dc2&passing&tag=blue
200 GET health/service/web?dc=dc2&filter=Service.Port==81
200 GET health/service/web?dc=dc2&cached
200 GET health/service/web?dc=dc2&cached
200 GET status/leader?dc=dc2
200 GET status/peers?dc=dc2
200 GET operator/raft/configuration?dc=dc2
200 GET query?dc=dc2
200 GET snapshot?dc=dc2
200 GET session/list?dc=dc2
200 GET event/list?dc=dc2&name=none
200 GET agent/self?dc=dc2
200 PUT agent/service/register?dc=dc2 {"Name": "own"}
200 GET agent/services?dc=dc2
200 GET catalog/service/own?dc=dc2
200 PUT agent/service/deregister/own?dc=dc2
200 DELETE kv/k
dc2: 200 DELETE kv/k
"""
WRITES = """
200 PUT kv/w?dc=dc2&flags=7 "first"
404 GET kv/w
dc2: 200 GET kv/w
200 PUT kv/w?dc=dc2&cas=<index> "second"
200 PUT kv/w?dc=dc2&cas=<index> "too late"
200 GET kv/w?dc=dc2
200 DELETE kv/w?dc=dc2&cas=1
200 DELETE kv/w?dc=dc2
dc2: 404 GET kv/w
200 PUT txn?dc=dc2 [{"KV": {"Verb": "set", "Key": "t/a", "Value": "YQ=="}}, {"KV": {"Verb": "get", "Key": "t/a"}}]
200 PUT txn?dc=dc2 [{"KV": {"Verb": "get-tree", "Key": "t/"}}]
409 PUT txn?dc=dc2 [{"KV": {"Verb": "set", "Key": "t/b"}}, {"KV": {"Verb": "check-not-exists", "Key": "t/a"}}]
404 GET kv/t/?recurse
dc2: 200 GET kv/t/?recurse
200 DELETE kv/t/?dc=dc2&recurse
dc2: 404 GET kv/t/?recurse
200 PUT txn?dc=dc2 [{"Node": {"Verb": "get", "Node": {"Node": "h2"}}}]
200 PUT catalog/register {"Datacenter": "dc2", "Node": "h9", "Address": "192.0.2.9"}
200 PUT catalog/register?dc=dc1 {"Datacenter": "dc2", "Node": "h9", "Address": "192.0.2.9"}
200 GET catalog/node/h9
200 PUT catalog/deregister {"Datacenter": "dc2", "Node": "h9"}
200 PUT catalog/register?dc=dc2 {"Node": "h9", "Address": "192.0.2.9"}
200 PUT catalog/deregister?dc=dc2 {"Node": "h9"}
200 PUT event/fire/e?dc=dc2
200 GET event/list?name=e
404 PUT batch?dc=dc2 {"ops": [{"op": "set", "key": "b", "value": "YQ=="}]}
404 GET kv/b
200 DELETE kv/b?dc=dc2
"""
# The status is the response code: 2 is SERVFAIL, and 3 is NXDOMAIN.
NAMES = """
0 DNS web.service.dc2.consul?A
0 DNS web.service.DC2.consul?A
0 DNS web.service.dc2.consul?AAAA
0 DNS blue.web.service.dc2.consul?A
3 DNS red.web.service.dc2.consul?A
0 DNS web.service.dc2.consul?SRV
0 DNS _web._tcp.service.dc2.consul?SRV
0 DNS _web._tcp.dc2.consul?SRV
0 DNS db.service.dc2.consul?SRV
0 DNS h2.node.dc2.consul?A
0 DNS c0000216.addr.dc2.consul?A
0 DNS c0000216.addr.nope.consul?A
3 DNS db.service.consul?A
3 DNS down.service.consul?A
3 DNS gone.service.dc2.consul?A
3 DNS missing.service.dc2.consul?A
3 DNS h1.node.dc2.consul?A
3 DNS web.service.nope.consul?A
3 DNS h2.node.nope.consul?A
3 DNS dc2.consul?A
3 DNS web.service.dc2.dc.consul?A
0 DNS alias.service.consul?A
0 DNS alias.service.consul?SRV
2 DNS 2.2.0.192.in-addr.arpa?PTR
"""
# Each service is queried with each setting.
FAILOVERS: list[Json] = [
    {"Datacenters": ["dc2"]},
    {"Datacenters": ["nope", "dc1", "dc2"]},
    {"Datacenters": ["nope"]},
    {"NearestN": 2},
    {"NearestN": 2, "Datacenters": ["dc2"]},
]
FAILOVER = """
200 POST query {{"Name": "q", "Service": {{"Service": "{service}", "Failover": {failover}}}, "DNS": {{"TTL": "7s"}}}}
200 GET query/<query>
200 GET query/q/execute
{code} DNS q.query.consul?A
{code} DNS q.query.consul?SRV
200 DELETE query/<query>
"""
TEMPLATE = """
200 POST query {"Name":"t-", "Template":{"Type":"name_prefix_match"}, "Service": {"Service": "${name.suffix}", "Failover": {"NearestN": 1}}}
200 GET query/t-down/execute
200 GET query/t-down/execute?index=<index>&wait=100ms
200 GET query/t-down/execute?stale
200 GET query/t-down/execute?near=_agent&limit=1
0 DNS t-down.query.consul?A
0 DNS t-db.query.dc1.consul?SRV
404 GET query/t-down/execute?dc=dc2
3 DNS t-down.query.dc2.consul?A
200 DELETE query/<query>
"""
BEFORE_OUTAGE = """
200 POST query {"Name": "q", "Service": {"Service": "down", "Failover": {"Datacenters": ["dc2"]}}}
dc2: 200 PUT kv/k "in dc2"
"""
# These do not depend on a leader.
IN_ANY_OUTAGE = """
200 GET catalog/datacenters
200 GET kv/k?dc=dc2&stale
200 GET health/service/web?dc=dc2&stale
200 GET health/service/web?stale
200 GET query/q/execute?stale
0 DNS web.service.consul?A
0 DNS web.service.dc2.consul?A
3 DNS missing.service.dc2.consul?A
0 DNS q.query.consul?A
0 DNS q.query.consul?SRV
"""
# By the server that has no leader.
WITHOUT_LEADER = {
    "server": """
200 GET kv/k?dc=dc2
200 GET health/service/web?dc=dc2
200 GET health/service/web?dc=dc2&consistent
200 PUT kv/w?dc=dc2 "written"
500 GET health/service/web
500 GET query/q/execute
""",
    "remote": """
500 GET kv/k?dc=dc2
500 GET health/service/web?dc=dc2
500 GET health/service/web?dc=dc2&consistent
500 PUT kv/w?dc=dc2 "written"
200 GET health/service/web
200 GET query/q/execute
""",
}
LINE = re.compile(r"(dc2: )?(\d+) (\w+) (\S+) ?(.*)")


def has_no_path(d: Difference, paths: str) -> bool:
    return asks(d, paths) and d.where == "status" and d.konsul.status == 500 and d.konsul.body.startswith("No path to datacenter")


# Phrases of the rows under `HEADING`, and the differences that they explain. Those of a single datacenter are in `known`.
KNOWN: dict[str, Condition] = {
    "status, snapshots, events, sessions": lambda d: has_no_path(d, r"(status/|operator/|snapshot|event/|session/|query).*dc=dc2"),
    "Registrations": lambda d: has_no_path(d, "catalog/(de)?register"),
    "anything but keys": lambda d: asks(d, "txn") and after(d, '"Node"') and statuses(d) == (200, 403),
    "`/v1/batch`": lambda d: asks(d, "batch") and statuses(d) == (404, 200),
    "`/v1/agent/members?wan`": lambda d: asks(d, "agent/members") and d.in_konsul == ["n1.dc1"],
    "`consul join -wan`": lambda d: asks(d, "agent/join") and statuses(d) == (200, 403) and "only administrators" in d.konsul.body,
    "`X-Cache`": lambda d: asks(d, ".*&cached") and d.where in ("header.x-cache", "header.age"),
    "always has index 1": lambda d: asks(d, "query/.*/execute") and d.where == "header.x-consul-index" and d.in_consul == "1",
    "`ConsistencyLevel`": lambda d: asks(d, "query/.*/execute.stale") and d.where == "body.ConsistencyLevel",
    "`web.service.dc2.dc.consul`": lambda d: asks(d, r"web\.service\.dc2\.dc\.") and "192.0.2.2" in str(d.konsul.body["answer"]),
    "`dc2.consul`": lambda d: asks(d, r"dc2\.consul") and statuses(d) == (3, 0) and not d.konsul.body["answer"],
    "`addr`": lambda d: asks(d, r"\w+\.addr\.nope") and statuses(d) == (0, 3),
    "the SRV answer": lambda d: asks(d, r"alias\..*SRV") and d.where == "body.additional#elements" and d.in_konsul == d.in_consul[1:],
    "reverse lookup": lambda d: asks(d, ".*PTR") and statuses(d) == (2, 5),
}
KNOWN_WITHOUT_LEADER: dict[str, Condition] = {
    "`Remote DC has no leader`": lambda d: d.where == "body" and d.consul.status == 500 and "Remote DC has no leader" in d.konsul.body,
    "`Age`": lambda d: asks(d, ".*stale") and d.where == "header.age",
    "`KnownLeader`": lambda d: asks(d, "query/q/execute.stale") and d.where in ("body.KnownLeader", "body.LastContact"),
    "returns nothing": lambda d: asks(d, "query/q/execute$") and statuses(d) == (200, 500) and not d.consul.body["Nodes"],
}


def registration(host: str, service: str, status: str, more: Json) -> Request:
    body = {
        "Node": host,
        "Address": f"192.0.2.{host[1]}",
        "Service": {"Service": service, "Port": 80} | more,
        "Check": {"CheckID": service, "Name": service, "ServiceID": service, "Status": status},
    }
    return Request("PUT", "catalog/register", body, host="server" if host == "h1" else "remote")


def tables() -> Iterator[str]:
    yield from (READS, WRITES, NAMES, TEMPLATE)
    for failover in FAILOVERS:
        for service in ("web", "slow", "down", "gone"):
            is_empty = service == "gone" or service == "down" and failover == {"Datacenters": ["nope"]}
            yield FAILOVER.format(service=service, failover=json.dumps(failover), code=3 if is_empty else 0)


def requests(table: str, host: str) -> Iterator[tuple[int, Request]]:
    """Yields each request with the status that Consul returns."""
    for is_remote, status, method, path, body in LINE.findall(table):
        binds = "query" if (method, path) == ("POST", "query") else ""
        yield int(status), Request(method, path, json.loads(body) if body else None, "remote" if is_remote else host, binds=binds)


class Federation(unittest.TestCase):
    packages = (CONSUL,)

    def setUp(self) -> None:
        self.count, self.unexplained, self.explained = 0, list[str](), set[str]()

    def test_linked_clusters_differ_from_a_federation_only_where_the_manual_says_so(self) -> None:
        self.known = KNOWN
        with self.federations():
            for host in ("agent", "server"):
                for table in tables():
                    self.send_table(table, host)
                self.watch(host)
            self.send(200, Request("PUT", "agent/join/<wan>?wan=1"))
        self.assert_explained(KNOWN)

    def test_so_they_do_while_either_datacenter_has_no_leader(self) -> None:
        self.known = KNOWN | KNOWN_WITHOUT_LEADER
        for leaderless, table in WITHOUT_LEADER.items():
            with self.federations(), ThreadPoolExecutor(64) as pool:
                self.send_table(BEFORE_OUTAGE, "server")
                for lost in [pool.submit(side.lose_leader, leaderless) for side in self.sides]:
                    lost.result()
                if leaderless == "remote":
                    read = Request("GET", "kv/k?dc=dc2", host="server")
                    until("the link reports it", lambda read=read: "Remote DC has no leader" in self.sides[1].send(read)[2])
                # All at once, because each request that needs a leader waits 7 s for one.
                sent = [
                    (status, request, [pool.submit(side.ask, request) for side in self.sides])
                    for host in ("agent", "server")
                    for status, request in requests(IN_ANY_OUTAGE + table, host)
                ]
                for status, request, replies in sent:
                    self.compare(status, request, *(reply.result() for reply in replies))
        self.assert_explained(KNOWN_WITHOUT_LEADER)

    def test_the_manual_names_each_accepted_difference(self) -> None:
        rows, phrases = known.rows(HEADING), KNOWN | KNOWN_WITHOUT_LEADER
        self.assertEqual([phrase for phrase in phrases if not any(phrase in row for row in rows)], [])
        self.assertEqual([row for row in rows if not any(phrase in row for phrase in phrases)], [])

    @contextlib.contextmanager
    def federations(self) -> Iterator[None]:
        with contextlib.ExitStack() as cleanup:
            # This directory is below the one that `run` removes in any case.
            self.sides = federation.start(CONSUL.program("consul"), pathlib.Path(tempfile.mkdtemp()), cleanup)
            for instance in INSTANCES:
                self.send(200, registration(*instance))
            yield

    def assert_explained(self, expected: dict[str, Condition]) -> None:
        print(f"{self.count} compared requests; accepted differences:", *sorted(self.explained), sep="\n  ")
        if self.unexplained:
            self.fail("\n".join([f"{len(self.unexplained)} differences:", *self.unexplained]))
        self.assertEqual(set(expected) - self.explained, set(), "these differences no longer occur")

    def send_table(self, table: str, host: str) -> None:
        for status, request in requests(table, host):
            self.send(status, request)

    def watch(self, host: str) -> None:
        """Compares blocking queries, which a change in dc2 ends, and the same change in dc1 does not."""
        keys = [Request("PUT", f"kv/watched/{host}", where, host=where) for where in ("server", "remote")]
        instances = [registration(node, f"new-{host}", "passing", {}) for node in ("h1", "h2")]
        for path, changes in ((f"kv/watched/{host}?dc=dc2", keys), (f"health/service/new-{host}?dc=dc2", instances)):
            self.compare(200, Request("GET", path, host=host), *(side.watch(path, host, *changes) for side in self.sides))

    def send(self, status: int, request: Request) -> None:
        self.compare(status, request, *(side.ask(request) for side in self.sides))

    def compare(self, status: int, request: Request, consul: Reply, konsul: Reply) -> None:
        self.count += 1
        # Otherwise a mistake in a table would only compare two errors.
        if consul.status != status:
            self.unexplained.append(f"{request}\n  expected {status} from Consul: {consul}")
        for place in differences(consul, konsul):
            difference = Difference((Step(request, (), request),), request, consul, konsul, *place)
            if phrase := next((phrase for phrase, matches in self.known.items() if matches(difference)), None):
                self.explained.add(phrase)
            elif local := known.explanation(difference):
                self.explained.add(local.phrase)
            else:
                self.unexplained.append(str(difference))
