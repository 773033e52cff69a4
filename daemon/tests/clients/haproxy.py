"""HAProxy, which finds the servers of a service by SRV records."""

import os
import socket
import subprocess

from frame import ClientTest, Debian, until
from frame.cluster import own_port

# Includes the libraries that a host without HAProxy may lack.
HAPROXY = Debian("bookworm", "haproxy", "liblua5.3-0", "libopentracing-c-wrapper0", "libopentracing1", "libpcre2-8-0")
DNS_PORT = own_port()
CONFIG = """
global
  stats socket {socket} mode 600 level admin
defaults
  mode http
  timeout connect 5s
  timeout client 5s
  timeout server 5s
resolvers konsul
  nameserver n1 127.0.0.1:{port}
  accepted_payload_size 8192
  timeout resolve 200ms
  timeout retry 200ms
  hold valid 200ms
  hold obsolete 200ms
  hold nx 200ms
backend web
  server-template web {places} _web._tcp.service.consul resolvers konsul resolve-prefer ipv4 init-addr none
"""
PLACES = 40


class HaProxy(ClientTest):
    packages = (HAPROXY,)
    settings = {"dns.listen": [f"127.0.0.1:{DNS_PORT}"]}
    # HAProxy sends no token, so every client may discover services.
    access = ()

    def register(self, number, status="passing"):
        self.node.put(
            "/v1/catalog/register",
            {
                "Node": f"web-{number}",
                "Address": f"10.1.0.{number}",
                "Service": {"ID": "web", "Service": "web", "Port": 8000 + number},
                "Check": {"CheckID": "up", "Name": "up", "Status": status, "ServiceID": "web"},
            },
        )

    def servers(self, admin):
        """Address and port of each server that HAProxy knows."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(admin))
            connection.sendall(b"show servers conn web\n")
            text = b"".join(iter(lambda: connection.recv(65536), b"")).decode()
        columns = (line.split() for line in text.splitlines() if line.startswith("web/"))
        return {f"{place[2]}:{place[3]}" for place in columns if not place[2].startswith(("-", "0.0.0.0"))}

    def test_servers_come_and_go_with_the_service(self):
        admin, config = self.scratch / "haproxy.sock", self.scratch / "haproxy.cfg"
        config.write_text(CONFIG.format(socket=admin, port=DNS_PORT, places=PLACES))
        for number in (1, 2):
            self.register(number)
        with (self.scratch / "haproxy.log").open("w") as log:
            process = subprocess.Popen(
                [HAPROXY.program("haproxy"), "-db", "-f", config],
                env=HAPROXY.environment(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=os.fspath(self.scratch),
            )
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        until("HAProxy has both servers", lambda: self.servers(admin) == {"10.1.0.1:8001", "10.1.0.2:8002"})
        self.register(1, "critical")
        until("the critical one is gone", lambda: self.servers(admin) == {"10.1.0.2:8002"})
        # These records need more than 512 bytes.
        for number in range(1, 31):
            self.register(number)
        until("HAProxy has all of a large service", lambda: len(self.servers(admin)) == 30)
