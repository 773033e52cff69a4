"""In place of py-consul's own file of this name, which starts containers."""

import collections
import pathlib

import pytest

from frame import Cluster, until

ConsulInstance = collections.namedtuple("ConsulInstance", ["container", "port", "version"])

# The tests register hosts with the names n1 and n2. Each test starts a node, which by default first writes 64 MiB for its log.
SETTINGS = {"node.name": "server", "agent.script_checks": "all", "storage.log_prealloc": "1MiB"}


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
    """A node that refuses what a token does not allow, and its first token under the name that these tests know."""
    cluster = Cluster(pathlib.Path(tmp_path_factory.mktemp("guarded")), settings=SETTINGS)
    node = cluster.nodes[0]
    cluster.administer("/v1/acl/mode", {"mode": "watch"})
    first = node.put("/v1/acl/bootstrap")
    token, accessor = first["SecretID"], first["AccessorID"]
    described = {"Description": "Initial Management Token", "Policies": [{"Name": "global-management"}]}
    node.put(f"/v1/acl/token/{accessor}?token={token}", described)
    node.put(f"/v1/acl/mode?token={token}", {"mode": "on"})
    yield consul_instance._replace(port=int(node.address.split(":")[1])), token
    cluster.stop()
