"""Small applications on the libraries of Java, Go and Node.js run through a killed leader and a restart of their agent.

Each one follows the key config/shop/color and the passing instances of the service `web`. It prints what it knows as a line
`sees COLOR PORT...`. Its agent is in CONSUL_HTTP_ADDR, and its token in CONSUL_HTTP_TOKEN.
"""

import itertools
import os
import pathlib
import subprocess

from frame import ClientTest, Go, Maven, Npm, until
from frame.cluster import own_port

SOURCES = pathlib.Path(__file__).resolve().with_suffix("")


class Journey:
    """The test of all applications. A subclass has `command`, which starts its application."""

    nodes = 3
    has_agents = True
    access = ("--keys=config/", "--keys=leader", "--service=shop")
    settings = {"storage.log_prealloc": "1MiB"}
    environment = os.environ

    def holdings(self):
        """Returns what the application has created in the cluster, once it is complete. The failures must not change it."""
        return True

    def views(self):
        """Returns what the application has seen, without repetitions."""
        lines = self.log.read_text().rpartition("\n")[0].splitlines()
        return [view for view, _ in itertools.groupby(line.split()[1:] for line in lines if line.startswith("sees "))]

    def expect(self, color, ports):
        view = [color, *map(str, ports)]
        self.expected.append(view)

        def has_seen():
            self.assertIsNone(self.application.poll(), "the application has ended")
            return view in self.views()

        until(f"the application sees {view}", has_seen, patience=120)

    def write(self, path, body):
        until(f"PUT {path} succeeds", lambda: self.node.put(path, body) is not False)

    def add_instance(self, port):
        check = {"TTL": "1h", "Status": "passing"}
        self.write("/v1/agent/service/register", {"ID": f"web{port}", "Name": "web", "Port": port, "Check": check})

    def change(self, color):
        """Changes the key, then the service, and waits until the application has seen each change."""
        ports = range(1, len(self.expected[-1]))
        self.write("/v1/kv/config/shop/color", color.encode())
        self.expect(color, ports)
        self.add_instance(ports.stop)
        self.expect(color, [*ports, ports.stop])

    def test_the_application_misses_no_change_and_never_sees_an_empty_or_older_state(self):
        self.log, self.expected = self.scratch / "application.log", []
        self.write("/v1/kv/config/shop/color", b"blue")
        self.add_instance(1)
        until("the instance passes", lambda: self.node.get("/v1/health/service/web?passing"))
        with self.log.open("w") as log:
            self.application = subprocess.Popen(
                self.command(),
                cwd=self.scratch,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**self.environment, "CONSUL_HTTP_ADDR": self.node.address, "CONSUL_HTTP_TOKEN": self.token},
            )
        self.addCleanup(self.application.wait)
        self.addCleanup(self.application.kill)
        self.expect("blue", [1])
        holdings = until("the application is set up", self.holdings)

        until("the cluster survives the loss of a server", lambda: self.cluster.servers[0].get("/v1/cluster/status")["failure_tolerance"])
        self.cluster.leader().kill()
        self.change("green")

        self.node.stop()
        self.node.start()
        until("the agent is ready", self.node.is_ready)
        self.change("red")

        self.assertEqual(self.views(), self.expected)
        self.assertEqual(until("the application is still set up", self.holdings), holdings)


class Spring(Journey):
    def command(self):
        host, port = self.node.address.split(":")
        return [
            "java",
            "-XX:TieredStopAtLevel=1",
            "-cp",
            self.packages[0].class_path(),
            "shop.Shop",
            f"--server.port={own_port()}",
            f"--spring.cloud.consul.host={host}",
            f"--spring.cloud.consul.port={port}",
        ]

    def holdings(self):
        """The registration. Its check is set to critical, so that only a new heartbeat lets it pass."""
        checks = self.node.get("/v1/health/checks/shop")
        for check in checks:
            self.node.put(f"/v1/agent/check/fail/{check['CheckID']}")
            until("a heartbeat arrives", lambda: self.node.get("/v1/health/service/shop?passing"))
        return [check["CreateIndex"] for check in checks]


class SpringCloudConsul4(Spring, ClientTest):
    # The previous generation, which many applications still use.
    packages = (Maven(SOURCES / "spring", "boot.version=3.5.16", "cloud.version=2025.0.0"),)


class SpringCloudConsul5(Spring, ClientTest):
    packages = (Maven(SOURCES / "spring", "boot.version=4.2.0", "cloud.version=2026.0.0"),)


class ConsulTemplate(Journey, ClientTest):
    packages = (Go(SOURCES / "consul_template"),)

    def command(self):
        return [self.packages[0].dir / "template"]


class NpmConsul(Journey, ClientTest):
    packages = (Npm("consul@2.0.1"),)
    environment = packages[0].environment()

    def command(self):
        return ["node", SOURCES / "shop.js"]

    def holdings(self):
        """The session that holds the lock."""
        return self.node.get("/v1/kv/leader")[0].get("Session")
