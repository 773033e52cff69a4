"""Patroni 4.1.6 with PostgreSQL 15 on three hosts, each with a node of its own: never are there two primaries."""

import json
import os
import signal
import subprocess
import threading
import time
import urllib.error
import urllib.request

from frame import ClientTest, Debian, Pypi, until
from frame.cluster import own_port

PATRONI = Pypi("patroni[consul]==4.1.6", "psycopg[binary]==3.3.11")
POSTGRES = Debian("bookworm", "postgresql-15", "postgresql-client-15", "libpq5", "libicu72", "libldap-2.5-0", "libxml2")
# PostgreSQL refuses to run as root. A user namespace gives root another name, so that PostgreSQL can still read the packages.
AS_USER = ["unshare", "--user", "--map-user=1000", "--map-group=1000", "--ipc"] if os.geteuid() == 0 else []
BIN = POSTGRES.dir / "usr/lib/postgresql/15/bin"
# The strict form of the test, which `scripts/test quiet` runs alone.
IS_QUIET_MACHINE = "KONSUL_TEST_QUIET_MACHINE" in os.environ
# The minimum in seconds that Patroni accepts. Its session expires after this time.
TTL = 20


class Member:
    """One Patroni, and the database that it runs."""

    def __init__(self, node, directory, token):
        self.node, self.name = node, f"pg{node.number}"
        self.data = directory / self.name
        self.log, self.config = directory / f"{self.name}.log", directory / f"{self.name}.json"
        self.port, self.api = own_port(), f"127.0.0.1:{own_port()}"
        self.process = None
        database = f"127.0.0.1:{self.port}"
        user = {"username": "postgres", "password": "postgres"}
        settings = {
            "fsync": "off",
            "shared_buffers": "16MB",
            "dynamic_shared_memory_type": "mmap",
            "jit": "off",
            "unix_socket_directories": str(directory),
            "max_connections": 20,
        }
        self.config.write_text(
            json.dumps(
                {
                    "scope": "test",
                    "name": self.name,
                    "restapi": {"listen": self.api, "connect_address": self.api},
                    "consul": {"host": node.address, "token": token},
                    "bootstrap": {
                        "dcs": {"ttl": TTL, "loop_wait": 1, "retry_timeout": 3, "postgresql": {"use_pg_rewind": True}},
                        "initdb": [{"encoding": "UTF8"}, {"locale": "C"}, "no-sync", "data-checksums"],
                    },
                    "postgresql": {
                        "listen": database,
                        "connect_address": database,
                        "data_dir": str(self.data),
                        "bin_dir": str(BIN),
                        "authentication": {"superuser": user, "replication": user},
                        "parameters": settings,
                        "basebackup": ["no-sync", {"checkpoint": "fast"}],
                        "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                    },
                }
            )
        )

    def start(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [*AS_USER, PATRONI.program("patroni"), self.config],
                env=POSTGRES.environment(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def kill(self):
        """Patroni and its database, as if the host had lost its power."""
        self.process.kill()
        self.process.wait()
        try:
            os.kill(int((self.data / "postmaster.pid").read_text().split()[0]), signal.SIGKILL)
        except OSError, IndexError:
            pass  # It did not run.

    def sql(self, statement):
        """The answer of this database; none: it does not run."""
        line = [
            BIN / "psql",
            "--no-psqlrc",
            "--tuples-only",
            "--no-align",
            "--command",
            statement,
            f"host=127.0.0.1 port={self.port} user=postgres dbname=postgres connect_timeout=2",
        ]
        done = subprocess.run(
            line,
            env=POSTGRES.environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            timeout=20,
            check=False,
        )
        return done.stdout.strip() if done.returncode == 0 else None

    def is_primary(self):
        return self.sql("SELECT pg_is_in_recovery()") == "f"

    def is_replica(self):
        """Whether it follows the primary; Patroni knows."""
        if self.process.poll() is not None:
            raise AssertionError(f"Patroni of {self.name} ended with code {self.process.returncode}")
        try:
            with urllib.request.urlopen(f"http://{self.api}/replica", timeout=5) as answer:
                return answer.status == 200
        except urllib.error.HTTPError:
            return False


class Watcher(threading.Thread):
    """Asks each database again and again whether it is the primary."""

    def __init__(self, members):
        super().__init__(daemon=True)
        self.members, self.wrong, self.ended = members, [], threading.Event()

    def run(self):
        # Each look starts six processes, which on a busy machine take the CPU from a database that recovers.
        while not self.ended.wait(0.3 if IS_QUIET_MACHINE else 1):
            primaries = [member for member in self.members if member.is_primary()]
            # The first node was the primary before the other one reported that role, and still is afterwards.
            if len(primaries) > 1 and primaries[0].is_primary():
                names = " and ".join(member.name for member in primaries)
                self.wrong.append(f"{time.strftime('%T')}: {names} are primaries")


class Patroni(ClientTest):
    packages = (PATRONI, POSTGRES)
    nodes = 3
    # With the default, a busy processor causes elections, during which Patroni demotes its primary.
    settings = {} if IS_QUIET_MACHINE else {"raft.timing": "wan"}
    access = ("--for=patroni:test",)

    def setUp(self):
        self.members = [Member(node, self.scratch, self.token) for node in self.cluster.nodes]
        for member in self.members:
            self.addCleanup(member.kill)
            member.start()

    def wait_for_failover(self, old):
        others = [member for member in self.members if member is not old]
        return until(
            f"another member than {old.name} is the primary",
            lambda: next((member for member in others if member.is_primary()), None),
            patience=6 * TTL,
        )

    def followed_primary(self, elected=None):
        """The primary, as soon as all others follow it. On a busy machine, Patroni may have replaced the elected one by then."""

        def look():
            others = [member for member in self.members if not member.is_replica()]
            return len(others) == 1 and others[0].is_primary() and others[0]

        primary = until("all members follow one primary", look, patience=6 * TTL)
        if IS_QUIET_MACHINE and elected:
            self.assertEqual(primary.name, elected.name, "a needless failover")
        return primary

    def write(self, primary, text):
        """Writes a line that all databases have afterwards."""
        self.assertIsNotNone(primary.sql(f"CREATE TABLE IF NOT EXISTS lines (text text); INSERT INTO lines VALUES ('{text}')"))
        for member in self.members:
            until(f"{member.name} has the line", lambda member=member: member.sql(f"SELECT 1 FROM lines WHERE text = '{text}'"))

    def test_patroni_never_has_two_primaries(self):
        primary = self.followed_primary()
        watcher = Watcher(self.members)
        watcher.start()
        self.addCleanup(watcher.ended.set)

        self.write(primary, "before the primary was killed")
        primary.kill()
        elected = self.wait_for_failover(primary)
        primary.start()
        second = self.followed_primary(elected)

        # Patroni on this node can no longer renew its session, and has to demote the database before another node takes over.
        self.write(second, "before the node of the primary froze")
        second.node.freeze()
        elected = self.wait_for_failover(second)
        second.node.thaw()
        third = self.followed_primary(elected)

        self.write(third, "before the primary and the leader of the cluster were killed")
        leader = self.cluster.leader()
        third.kill()
        leader.kill()
        elected = self.wait_for_failover(third)
        leader.start()
        third.start()
        fourth = self.followed_primary(elected)

        self.write(fourth, "at the end")
        self.assertEqual(fourth.sql("SELECT count(*) FROM lines"), "4")
        watcher.ended.set()
        watcher.join()
        self.assertEqual(watcher.wrong, [])
