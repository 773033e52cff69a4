"""Reads over TLS from one server of Konsul and of Consul, which have the same certificate."""

import dataclasses
import json
import os
import ssl
import subprocess
import sys
import time
import urllib.request

from bench import clusters, measure

OPENSSL = """
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=bench-ca -keyout ca.key -out ca.pem \
  -addext keyUsage=critical,keyCertSign
openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -keyout node.key -out node.csr
printf 'subjectAltName=IP:127.0.0.1,DNS:localhost,DNS:server.dc1.consul' >san
openssl x509 -req -in node.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -extfile san -out node.pem
"""


@dataclasses.dataclass(frozen=True)
class Server:
    """A cluster with one server."""

    name: str
    url: str
    process: subprocess.Popen[bytes]

    @property
    def pids(self) -> list[int]:
        """The process id of the server."""
        return [self.process.pid]


def konsul_command(work: str, program: str, ports: list[int]) -> list[str]:
    """Writes the configuration of Konsul, and returns the command that starts it."""
    path = os.path.join(work, "konsul.toml")
    settings = {
        "cluster.open": True,
        "https.listen": [f"127.0.0.1:{ports[0]}"],
        "http.listen": [f"127.0.0.1:{ports[1]}"],
        "https.cert_file": os.path.join(work, "node.pem"),
        "https.key_file": os.path.join(work, "node.key"),
        "storage.data_dir": os.path.join(work, "konsul"),
    }
    with open(path, "w", encoding="utf-8") as file:
        file.writelines(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
    return [program, "--config", path]


def consul_command(work: str, program: str, ports: list[int]) -> list[str]:
    """Writes the configuration of Consul, and returns the command that starts it."""
    path = os.path.join(work, "consul.json")
    own = {"https": ports[0], "http": -1, "server": ports[1], "serf_lan": ports[2], "serf_wan": -1, "dns": -1, "grpc": -1}
    config = {
        **clusters.consul_server_settings(program, own),
        "bootstrap_expect": 1,
        "data_dir": os.path.join(work, "consul"),
        "ca_file": os.path.join(work, "ca.pem"),
        "cert_file": os.path.join(work, "node.pem"),
        "key_file": os.path.join(work, "node.key"),
        "bind_addr": "127.0.0.1",
        "log_level": "err",
        "disable_update_check": True,
        "limits": {"http_max_conns_per_client": 15000},
    }
    with open(path, "w", encoding="utf-8") as file:
        json.dump(config, file)
    return [program, "agent", "-config-file", path]


def has_leader(url: str, authority: str) -> bool:
    """Returns whether the server answers and has a leader."""
    context = ssl.create_default_context(cafile=authority)
    try:
        with urllib.request.urlopen(f"{url}/v1/status/leader", timeout=5, context=context) as answer:
            return bool(json.load(answer))
    except OSError, ValueError:
        return False


def reads(run: measure.Run) -> None:
    """Starts the servers, and measures stale reads."""
    work = os.path.join(run.work, "https")
    os.makedirs(work)
    subprocess.run(["bash", "-euc", OPENSSL], cwd=work, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    ports, authority = clusters.free_ports(8), os.path.join(work, "ca.pem")
    commands = {"Konsul": konsul_command, "Consul": consul_command}
    servers = []
    try:
        with open(os.path.join(work, "log"), "w", encoding="utf-8") as log:
            for number, cluster in enumerate(run.with_catalog):
                own = ports[4 * number :]
                command = commands[cluster.name](work, cluster.program, own)
                servers.append(Server(cluster.name, f"https://127.0.0.1:{own[0]}", subprocess.Popen(command, stdout=log, stderr=log)))
        end = time.monotonic() + clusters.READY_S
        while not all(has_leader(server.url, authority) for server in servers):
            if time.monotonic() > end:
                with open(os.path.join(work, "log"), encoding="utf-8") as log:
                    sys.exit(f"no leader after {clusters.READY_S} s\n{log.read()[-3000:]}")
            time.sleep(0.2)
        environment, seconds = dict(os.environ, KONSUL_CACERT=authority), run.sizes.seconds
        bench = run.with_catalog[0].bench
        found = measure.medians(
            servers,
            run.sizes.rounds,
            lambda server: measure.closed_loop(
                server,
                bench("get", "--mode", "stale", "--clients", "64", *clusters.window(seconds), urls=[server.url]),
                seconds,
                environment,
            ),
        )
        run.table.add("stale read over TLS from one server, 64 clients", found, "rate", measure.rate)
    finally:
        # Not with SIGKILL: counting programs write their counts at the end.
        for server in servers:
            server.process.terminate()
            server.process.wait()
