"""The package `consul` of npm."""

import pathlib

from frame import ClientTest, Npm

CONSUL = Npm("consul@2.0.1")


# The permissions that the calls in the manual of the client need.
RULES = """
key_prefix "" { policy = "write" }
node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
agent_prefix "" { policy = "read" }
event "deploy" { policy = "write" }
query_prefix "" { policy = "write" }
"""


class NpmConsul(ClientTest):
    packages = (CONSUL,)
    access = ()

    def test_the_calls_in_the_manual_of_the_client_work(self):
        script = pathlib.Path(__file__).with_suffix(".js")
        self.node.put("/v1/acl/policy", {"Name": "npm", "Rules": RULES})
        token = self.cluster.konsulctl("acl", "token", "create", "--policy=npm")
        environment = CONSUL.environment() | {"TOKEN": token}
        self.assertEqual(self.output("node", script, self.node.address, env=environment), "done\n")
