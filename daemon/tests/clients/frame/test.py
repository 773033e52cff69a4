"""The class that tests with a client derive from."""

import os
import pathlib
import subprocess
import tempfile
import unittest

from .cluster import Cluster


class ClientTest(unittest.TestCase):
    """Each class has nodes of its own, which start empty. `run` fetches the packages before."""

    # All packages that the tests need.
    packages = ()
    # Number of nodes: none, one or three.
    nodes = 1
    # Whether the clients always use agents, and not only with `run --agent`.
    has_agents = False
    # Configuration keys of the nodes, for example {"dns.listen": ["127.0.0.{n}:8600"]}.
    settings = {}
    # Client permissions, as options of `konsulctl acl token create`. The cluster is then closed, and `token` is the secret of the
    # client. With None, the cluster is open.
    access = None
    token = ""

    @classmethod
    def setUpClass(cls):
        # This directory is below the one that `run` removes in any case.
        cls.scratch = pathlib.Path(tempfile.mkdtemp(prefix=cls.__name__))
        cls.cluster = Cluster(cls.scratch, cls.nodes, cls.settings, cls.has_agents, is_open=cls.access is None)
        cls.addClassCleanup(cls.cluster.stop)
        cls.node = next(iter(cls.cluster.nodes), None)
        if cls.access is not None:
            cls.cluster.guard()
            cls.token = cls.cluster.konsulctl("acl", "token", "create", *cls.access) if cls.access else ""

    def output(self, *command, code=0, timeout=60, **options):
        """Returns the output of a command, both streams; it has to end with this exit code."""
        options = {"stdin": subprocess.DEVNULL, **options} if "input" not in options else options
        done = subprocess.run(
            [str(word) for word in command],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=timeout,
            check=False,
            **{"env": dict(os.environ), **options},
        )
        line = " ".join(str(word) for word in command)
        self.assertEqual(done.returncode, code, f"{line}:\n{done.stdout}")
        return done.stdout
