"""The package `consul` of npm."""

import pathlib

from frame import ClientTest, Npm

CONSUL = Npm("consul@2.0.1")


class NpmConsul(ClientTest):
    packages = (CONSUL,)
    access = ("--keys=app/", "--allow=event:write deploy", "--allow=query_prefix:write")

    def test_the_calls_in_the_manual_of_the_client_work(self):
        script = pathlib.Path(__file__).with_suffix(".js")
        environment = CONSUL.environment() | {"TOKEN": self.token}
        self.assertEqual(self.output("node", script, self.node.address, env=environment), "done\n")
