"""In place of py-consul's own file of this name, which starts containers. It also turns the sleeps on which results depend into waits."""

import asyncio
import collections
import pathlib
import time
import types

import consul.aio
import consul.check
import pytest

from frame import Cluster, until

ConsulInstance = collections.namedtuple("ConsulInstance", ["container", "port", "version"])

# The tests register hosts with the names n1 and n2. Each test starts a node, which by default first writes 64 MiB for its log.
SETTINGS = {"node.name": "server", "agent.script_checks": "all", "storage.log_prealloc": "1MiB"}
# On a busy machine, the TTLs of the tests would expire between two requests.
LONGER_TTLS = {"100ms": "10s", "1s": "10s", "10s": "10m"}
# What the tests of checks expect after a sleep of this many seconds: that a TTL has expired, or that all checks have run.
AFTER_SLEEP = {
    0.12: lambda statuses: "critical" in statuses,
    3: lambda statuses: "critical" in statuses,
    1.5: lambda statuses: statuses == {"passing"},
    3.5: lambda statuses: statuses == {"passing"},
}


@pytest.fixture(autouse=True)
def checks_are_awaited(request, monkeypatch):
    if request.path.name not in ("test_agent.py", "test_health.py"):
        return

    def sleep(seconds):
        if seconds not in AFTER_SLEEP:
            return time.sleep(seconds)
        client = consul.Consul(port=request.getfixturevalue("consul_instance").port)
        return until(
            f"the checks have their status after a sleep of {seconds} s",
            lambda: all(
                AFTER_SLEEP[seconds]({check["Status"] for check in checks})
                for checks in (client.agent.checks().values(), client.health.state("any")[1])
            ),
        )

    ttl = consul.check.Check.ttl
    monkeypatch.setattr(consul.check.Check, "ttl", lambda duration: ttl(LONGER_TTLS.get(duration, duration)))
    monkeypatch.setattr(request.module, "time", types.SimpleNamespace(**vars(time) | {"sleep": sleep}))


@pytest.fixture(autouse=True)
def writes_follow_blocking_queries(request, monkeypatch):
    """A task beside the test sleeps some milliseconds before each write. It now waits until the test has sent its next blocking query."""
    if request.path.name != "test_aio.py":
        return
    queries, writers, get = asyncio.Semaphore(0), set(), consul.aio.HTTPClient.get

    def counting_get(client, callback, path, params=None, **options):
        if "index" in dict(params or ()):
            queries.release()
        return get(client, callback, path, params, **options)

    def ensure_future(writer):
        task = asyncio.ensure_future(writer)
        writers.add(task)
        return task

    def sleep(seconds):
        return queries.acquire() if asyncio.current_task() in writers else asyncio.sleep(seconds)

    monkeypatch.setattr(consul.aio.HTTPClient, "get", counting_get)
    monkeypatch.setattr(request.module, "asyncio", types.SimpleNamespace(ensure_future=ensure_future, sleep=sleep))


@pytest.fixture
def consul_instance(tmp_path_factory):
    cluster = Cluster(pathlib.Path(tmp_path_factory.mktemp("node")), settings=SETTINGS)
    node = cluster.nodes[0]
    own = node.get("/v1/agent/self")["Config"]
    until("it is in the catalog", lambda: node.get(f"/v1/health/node/{own['NodeName']}"))
    yield ConsulInstance(None, int(node.address.split(":")[1]), own["Version"])
    cluster.stop()


@pytest.fixture
def consul_port(consul_instance):
    return consul_instance.port, consul_instance.version


@pytest.fixture
def acl_consul_instance(consul_instance, tmp_path_factory):
    """A closed cluster, and a management token with the name that these tests know."""
    cluster = Cluster(pathlib.Path(tmp_path_factory.mktemp("guarded")), settings=SETTINGS, is_open=False)
    node = cluster.nodes[0]
    cluster.guard()
    yield consul_instance._replace(port=int(node.address.split(":")[1])), node.token
    cluster.stop()
