"""Three hosts with a network, folders and process ids of their own, so that a page can use the usual ports and paths. Needs root."""

import pathlib
import subprocess
import time

TESTS = pathlib.Path(__file__).resolve().parent
PATIENCE_S = 90
# Runs until it is killed, and everything on the host ends with it.
HOST = """
set -euo pipefail
hostname "$1"
ip link set lo up
# In memory, because the upper part of an overlay cannot be an overlay itself, as the disk of a container is.
mkdir -p "$2"
mount -t tmpfs tmpfs "$2"
for at in etc var/lib; do
  mkdir -p "$2/$at" "$2/scratch/$at"
  mount -t overlay overlay -o "lowerdir=/$at,upperdir=$2/$at,workdir=$2/scratch/$at" "/$at"
done
mkdir -p "$2/run"
mount --bind "$2/run" /run
mkdir -p /etc/konsul/services.d /var/lib/konsul /run/konsul
echo ready
# Waits like an init process, so that no process that has ended stays.
while true; do sleep 3600; done
"""
# What a program without Konsul's tools sees: the address of a service in DNS.
QUERY = """
import socket, struct, sys
name = b"".join(bytes([len(part)]) + part for part in b"consul.service.consul".split(b".")) + b"\\0"
client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
client.settimeout(5)
client.sendto(struct.pack(">6H", 1, 256, 1, 0, 0, 0) + name + struct.pack(">2H", 1, 1), ("127.0.0.1", int(sys.argv[1])))
assert struct.unpack(">6H", client.recv(4096)[:12])[3] > 0
"""


class Failed(Exception):
    """A command on a host failed."""


class Hosts:
    names = ("n1", "n2", "n3")

    def __init__(self, programs):
        """programs: a directory with konsuld and konsulctl, and the path of Consul."""
        self.path = f"{TESTS}/hosts_bin:{programs[0]}:{programs[1].parent}:/usr/sbin:/usr/bin:/sbin:/bin"
        self.holders, self.pids = [], {}

    def start(self, scratch):
        self.hold("switch", scratch)
        self.run("switch", "ip link add br0 type bridge && ip link set br0 up", ["net"])
        for number, name in enumerate(self.names, 1):
            self.hold(name, scratch)
            link = f"ip link add {name} type veth peer name eth0 netns {self.pids[name]}"
            # With the process ids of this host, so that the other end is found.
            self.run("switch", f"{link} && ip link set {name} master br0 up", ["net"])
            self.run(name, f"ip address add 10.88.0.{number}/24 dev eth0 && ip link set eth0 up")

    def hold(self, name, scratch):
        options = ["--net", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
        holder = subprocess.Popen(["unshare", *options, "bash", "-c", HOST, "-", name, scratch / "hosts" / name],
                                  stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
        self.holders.append(holder)
        if holder.stdout.readline() != "ready\n":
            raise Failed(f"the host {name} did not start")
        self.pids[name] = int(pathlib.Path(f"/proc/{holder.pid}/task/{holder.pid}/children").read_text().split()[0])

    def run(self, host, command, spaces=("net", "mount", "uts", "pid")):
        """Runs a command on a host and returns its output. It has to succeed."""
        line = ["nsenter", "--target", str(self.pids[host]), *(f"--{space}" for space in spaces)]
        environment = {"PATH": self.path, "HOME": "/root", "LANG": "C.UTF-8"}
        done = subprocess.run([*line, "bash", "-euo", "pipefail", "-c", command], env=environment, text=True, check=False,
                              stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        if done.returncode != 0:
            raise Failed(f"on {host}, code {done.returncode}:\n{command}\n{done.stdout}")
        return done.stdout

    def wait(self, host, command):
        end = time.monotonic() + PATIENCE_S
        while True:
            try:
                return self.run(host, command)
            except Failed:
                if time.monotonic() > end:
                    raise
                time.sleep(0.3)

    def stop(self):
        for holder in self.holders:
            holder.kill()
            holder.wait()
            holder.stdout.close()


def move_from_consul(page, blocks, scratch, programs):
    """Runs Konsul beside Consul, and then gives it the usual ports, as the page says. Moved clients keep their new address."""
    config = page.read_text().split("```toml\n")[1].split("```")[0]
    begin, may_restart, usual_ports = blocks
    hosts = Hosts(programs)
    try:
        hosts.start(scratch)
        for host in hosts.names:
            hosts.run(host, f"systemctl enable --now consul\ncat >/etc/konsul/konsul.toml <<'END'\n{config}END\n{begin}")
        hosts.run("n1", "sudo konsulctl cluster init")
        token = hosts.run("n1", "sudo konsulctl cluster generate-token --uses 2 2>/dev/null").strip()
        for host in ("n2", "n3"):
            hosts.run(host, f"sudo konsulctl cluster join {token}")
        for host in hosts.names:
            hosts.wait(host, "konsulctl --server http://127.0.0.1:18500 health --ready")
        hosts.run("n1", "konsulctl --server http://127.0.0.1:18500 kv put app/color blue")
        for host in hosts.names:
            hosts.wait(host, "sudo konsulctl autopilot health")
            hosts.run(host, may_restart + usual_ports)
            hosts.wait(host, "konsulctl --server http://127.0.0.1:8500 health --ready")
        for host in hosts.names:
            hosts.run(host, 'test "$(konsulctl --server http://127.0.0.1:8500 kv get app/color)" = blue')
            hosts.run(host, f"konsulctl --server http://127.0.0.1:8500 kv put app/{host} 1")
            hosts.run(host, 'test "$(konsulctl --server http://127.0.0.1:18500 kv get app/color)" = blue')
            for port in (8600, 18600):
                hosts.wait(host, f"python3 -c '{QUERY}' {port}")
        # A host that joins later needs the present port.
        hosts.wait("n1", "[[ $(sudo konsulctl cluster generate-token) == *10.88.0.1:8300* ]]")
        hosts.wait("n1", "sudo konsulctl autopilot health")
    finally:
        hosts.stop()


# What is tried of a page in addition to its blocks.
PAGES = {"migrate-from-consul": move_from_consul}
