"""Random calls go to Consul 1.8.7 and to Konsul, at a server and through an agent. The manual names every difference in the results.

KONSUL_TEST_SEED chooses other sequences, and KONSUL_TEST_STEPS sets their total length.
"""

import contextlib
import os
import pathlib
import tempfile
import unittest

from consul_cli import CONSUL
from differential import clusters, known
from differential.search import Search

SEED = os.environ.get("KONSUL_TEST_SEED", "1")
STEPS = int(os.environ.get("KONSUL_TEST_STEPS", "2000"))


class Differential(unittest.TestCase):
    packages = (CONSUL,)

    def test_the_manual_names_each_accepted_difference(self) -> None:
        self.assertEqual(known.missing_in_manual(), [])

    def test_konsul_differs_from_consul_only_where_the_manual_says_so(self) -> None:
        self.assertGreater(STEPS, 0, "KONSUL_TEST_STEPS")
        with contextlib.ExitStack() as cleanup:
            # This directory is below the one that `run` removes in any case.
            search = Search(*clusters.start(CONSUL.program("consul"), pathlib.Path(tempfile.mkdtemp()), cleanup))
            found = search.explore(SEED, STEPS)
            print(f"seed {SEED}: {STEPS} steps, {search.requests} compared requests; accepted differences:")
            for phrase, count in search.known_seen.most_common():
                print(f"{count:8} {phrase}")
            if found:
                self.fail(f"{len(found)} kinds of differences with seed {SEED}:\n\n{search.report(found)}")
