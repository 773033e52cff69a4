"""The tests of Consul's Go client, compiled from its module without changes. go_client/go.mod has the version.

KONSUL_TEST_PATTERN selects tests by a regular expression, and prints their output.
"""

import collections
import concurrent.futures
import os
import pathlib
import re
import subprocess
import tempfile
import tomllib

from frame import ClientTest, Go
from frame.cluster import ROOT, own_network

SOURCE = pathlib.Path(__file__).resolve().with_suffix("")
SUITE = Go(SOURCE, "github.com/hashicorp/consul/api", "github.com/hashicorp/consul/api/watch")
FAILING = {name for cause in tomllib.loads((SOURCE / "failures.toml").read_text())["cause"] for name in cause["tests"]}
PATTERN = os.environ.get("KONSUL_TEST_PATTERN", "")

# The tests of the service mesh and of peering do not run.
MESH = re.compile(
    "Connect|ConfigEntr|DiscoveryChain|ExportedServices|Expose|ExtProc|Gateway|Ingress|Peering|Proxy|Sidecar|ValidateRoute|VirtualIP"
)
TESTS_OUTSIDE_MESH = 204
# The messages of tests of locks, semaphores, sessions and watches whose own time limit has expired. Most of these limits are 1 s or less.
TIME_LIMIT = re.compile(
    "time out of bounds|timeout$|timedout: |didn't (terminate|exit)|handler never ran|should have locked|"
    "should not (be leader|be locked|be held|have the semaphore)",
    re.MULTILINE,
)
# On a busy machine, such a limit measures the scheduler. So that test is repeated this often, when the others have ended.
REPETITIONS_MAX = 3
# Each test sleeps for 2 s after it has started a server.
JOBS = 8

Test = collections.namedtuple("Test", ["program", "name"])


class Result(collections.namedtuple("Result", ["test", "output"])):
    @property
    def has_passed(self):
        return f"\n--- PASS: {self.test.name} " in self.output

    @property
    def is_late(self):
        return not self.has_passed and self.test.name not in FAILING and TIME_LIMIT.search(self.output)


class GoClient(ClientTest):
    packages = (SUITE,)
    nodes = 0

    def setUp(self):
        # The servers have their data in memory, because a slow disk would exceed the time limits of the tests.
        memory = self.enterContext(tempfile.TemporaryDirectory(prefix="konsul-", dir="/dev/shm"))
        self.environment = {"PATH": f"{SUITE.dir}:{ROOT}/target/debug:{os.environ['PATH']}", "TMPDIR": memory}
        self.directory = pathlib.Path(memory) / "api"
        self.directory.mkdir()
        self.create_certificates(self.directory.parent / "test")
        self.tests = [
            Test(program, name)
            for program in (SUITE.dir / "api.test", SUITE.dir / "watch.test")
            for name in self.output(program, "-test.list=^Test").split()
            if not MESH.search(name)
        ]

    def create_certificates(self, directory):
        """The tests read certificates that are in Consul's repository, but not in the module."""
        (directory / "ca_path").mkdir(parents=True)
        for name in ("client_certs", "hostname"):
            (directory / name).symlink_to(".")

        def create(name, *options):
            self.output(
                "openssl",
                "req",
                "-x509",
                "-newkey",
                "ed25519",
                "-noenc",
                "-subj",
                f"/CN={name}",
                "-keyout",
                f"{name}.key",
                "-out",
                f"{name}.crt",
                *options,
                cwd=directory,
            )

        create("rootca")
        for name in ("server", "client", "Alice"):
            create(
                name,
                "-CA",
                "rootca.crt",
                "-CAkey",
                "rootca.key",
                "-addext",
                "subjectAltName=DNS:consul.test",
                "-addext",
                "basicConstraints=CA:FALSE",
            )
        (directory / "CertAuth.crt").symlink_to("rootca.crt")
        (directory / "ca_path/rootca.crt").hardlink_to(directory / "rootca.crt")

    def run_apart(self, test):
        """Runs a test in a process of its own, because a panic would end the others, and some tests leave their servers running."""
        with tempfile.TemporaryFile("w+", errors="replace") as log:
            subprocess.run(
                [*own_network(), test.program, "-test.v", "-test.timeout=2m", f"-test.run=^{test.name}$"],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                check=False,
            )
            log.seek(0)
            return Result(test, log.read())

    def repeat_if_late(self, result):
        for _ in range(REPETITIONS_MAX):
            if result.is_late:
                print(f"{result.test.name} has exceeded its own time limit, and is repeated")
                result = self.run_apart(result.test)
        return result

    def check(self, tests):
        """Fails unless exactly those of the tests fail that failures.toml lists."""
        with concurrent.futures.ThreadPoolExecutor(JOBS) as pool:
            # Those that fail come first, because most of them retry for seconds.
            results = list(pool.map(self.run_apart, sorted(tests, key=lambda test: test.name not in FAILING)))
        results = [self.repeat_if_late(result) for result in results]
        broken = [result for result in results if not result.has_passed and result.test.name not in FAILING]
        for result in results if PATTERN else broken:
            print(result.output)
        print(f"{sum(result.has_passed for result in results)} of {len(results)} pass")
        fixed = [result.test.name for result in results if result.has_passed and result.test.name in FAILING]
        self.assertEqual(fixed, [], "these tests pass; remove them from failures.toml")
        names = " ".join(result.test.name for result in broken)
        self.assertFalse(names, "these tests fail, and failures.toml does not list them")

    def test_all_tests_pass_except_those_with_a_known_cause(self):
        self.assertEqual(len(self.tests), TESTS_OUTSIDE_MESH)
        self.assertEqual(FAILING - {test.name for test in self.tests}, set(), "failures.toml lists tests that do not exist")
        self.check([test for test in self.tests if re.search(PATTERN, test.name)])
