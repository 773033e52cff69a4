"""The server of Consul from which a page moves."""

import contextlib
import json
import os
import pathlib
import subprocess
import time
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parents[2]
PATIENCE_S = 60


class Failed(Exception):
    """A server did not start."""


def fetched(library, function):
    """The path that a function of scripts/lib prints; None if it fails."""
    command = f'. "$0/scripts/lib/{library}.bash" && {function} "$0"'
    done = subprocess.run(["bash", "-c", command, ROOT], stdout=subprocess.PIPE, text=True, check=False)
    return pathlib.Path(done.stdout.strip()) if done.returncode == 0 else None


# Below the ports that the kernel chooses. One Consul runs at a time, in the network of the test.
CONSUL_PORTS = {"http": 24500, "server": 24300, "serf-lan": 24301, "serf-wan": -1, "dns": -1, "grpc": -1}
# Requests without a token are allowed, so that the test can prepare data.
ACL = 'acl { enabled = true, default_policy = "allow", tokens { master = "00000000-0000-4000-8000-000000000001" } }'


class Consul:
    """One server of Consul, which leads."""

    # Where pages say that it is.
    usual_address = "127.0.0.1:8500"

    def __init__(self, program, work):
        self.address = f"127.0.0.1:{CONSUL_PORTS['http']}"
        ports = [f"-{name}-port={port}" for name, port in CONSUL_PORTS.items()]
        self.log = work / "consul.log"
        with self.log.open("w") as log:
            self.process = subprocess.Popen([program, "agent", "-dev", "-bind=127.0.0.1", f"-hcl={ACL}", *ports],
                                            stdout=log, stderr=log)
        end = time.monotonic() + PATIENCE_S
        while not self.leads():
            if self.process.poll() is not None or time.monotonic() > end:
                self.stop()
                raise Failed(f"consul does not lead:\n{self.log.read_text()[-2000:]}")
            time.sleep(0.1)
        self.environment = {"CONSUL_HTTP_ADDR": self.address}

    def leads(self):
        try:
            with urllib.request.urlopen(f"http://{self.address}/v1/status/leader", timeout=5) as answer:
                return json.load(answer) != ""
        except OSError:
            return False

    def stop(self):
        self.process.kill()
        self.process.wait()
        # Consul 1.8 makes it whenever it starts, whatever TMPDIR says, and puts nothing there.
        with contextlib.suppress(OSError):
            os.rmdir("/tmp/consul-test")
