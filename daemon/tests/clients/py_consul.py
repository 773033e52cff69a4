"""py-consul 1.8.0 with its own tests; each gets a node of its own in place of a container with Consul."""

import http.server
import os
import pathlib
import re
import shutil
import threading

from frame import ClientTest, Pypi, PypiSource

SOURCE = PypiSource("py-consul==1.8.0")
PYTHON = Pypi("py-consul==1.8.0", "aiohttp==3.14.5", "pytest==9.2.0", "pytest-asyncio==1.5.0", "pytest-xdist==3.9.0")
HERE = pathlib.Path(__file__).resolve().parent

MESH = "there is no service mesh, and nothing that configures one"
NEWER = "Consul has had it since a version after 1.8.7, whose contract Konsul keeps"
LOWER_CASE = "ids of tokens are written in lower case"
ADMINISTRATION = "the test has no token, and an open cluster is administered only through its admin socket"
# Tests of features that Konsul does not have, with the reasons.
NOT_HERE = {
    "api/test_acl.py::TestConsulAcl::test_acl_auth_method_crud": NEWER,
    "api/test_acl.py::TestConsulAcl::test_acl_binding_rule_crud": NEWER,
    "api/test_acl.py::TestConsulAcl::test_acl_role_crud": NEWER,
    "api/test_acl.py::TestConsulAcl::test_acl_token_clone": LOWER_CASE,
    "api/test_acl.py::TestConsulAcl::test_acl_token_create": LOWER_CASE,
    "api/test_acl.py::TestConsulAcl::test_acl_token_create_templated": NEWER,
    "api/test_acl.py::TestConsulAcl::test_acl_token_list": "the first token has no sealed copy, so lists hide its secret",
    "api/test_acl.py::TestConsulAcl::test_acl_token_list_filters": LOWER_CASE,
    "api/test_acl.py::TestConsulAcl::test_acl_token_update": LOWER_CASE,
    "api/test_acl_templated_policy.py": NEWER,
    "api/test_agent.py::TestAgent::test_agent_token_set": "nodes identify themselves by certificates and need no token",
    "api/test_connect.py": MESH,
    "api/test_agent.py::TestAgent::test_agent_leave": "the only voter of a cluster cannot leave it",
    "api/test_agent.py::TestAgent::test_agent_monitor_rejects_invalid_loglevel": "the journal has the log",
    "api/test_agent.py::TestAgent::test_agent_reload": ADMINISTRATION,
    "api/test_agent.py::TestAgent::test_agent_token_permission_denied": ADMINISTRATION,
    "api/test_operator.py::TestOperator::test_autopilot_configuration": ADMINISTRATION,
    "api/test_agent.py::TestAgent::test_agent_self": NEWER,
    "api/test_agent.py::TestAgent::test_agent_service_connect": MESH,
    "api/test_agent.py::TestAgent::test_agent_service_register_kind_proxy_locality": MESH,
    "api/test_catalog.py::TestCatalog::test_catalog_filter": NEWER,
    "api/test_catalog.py::TestCatalog::test_catalog_gateway_services": MESH,
    "api/test_catalog.py::TestCatalog::test_catalog_service_merge_central_config": MESH,
    "api/test_catalog.py::TestCatalog::test_catalog_service_peer_unknown": NEWER,
    "api/test_config.py": MESH,
    "api/test_coordinates.py::TestCoordinates::test_coordinate_update": "hosts have no coordinates",
    "api/test_discovery_chain.py": MESH,
    "api/test_health.py::TestHealth::test_health_connect": MESH,
    "api/test_health.py::TestHealth::test_health_ingress": MESH,
    "api/test_health.py::TestHealth::test_health_service_peer": NEWER,
    "api/test_operator.py::TestOperator::test_keyring_without_encryption_errors": "there is no gossip, and no key for it",
    "api/test_operator.py::TestOperator::test_usage": NEWER,
    "test_aio.py::TestAsyncioConsul::test_agent_services": NEWER,
}


class PyConsul(ClientTest):
    packages = (SOURCE, PYTHON)
    nodes = 0

    def test_the_test_suite_of_the_client_passes(self):
        # Some checks in the tests connect to port 8500, where the tests expect a server.
        asked = http.server.ThreadingHTTPServer(("127.0.0.1", 8500), http.server.SimpleHTTPRequestHandler)
        self.addCleanup(asked.server_close)
        self.addCleanup(asked.shutdown)
        threading.Thread(target=asked.serve_forever, daemon=True).start()
        suite = self.scratch / "suite"
        shutil.copytree(SOURCE.source() / "tests", suite / "tests")
        shutil.copy(HERE / "py_consul/conftest.py", suite)
        left_out = [f"--deselect=tests/{test}" for test in NOT_HERE]
        line = [
            PYTHON.program(),
            "-m",
            "pytest",
            "--quiet",
            "--config-file=/dev/null",
            f"--rootdir={suite}",
            "--numprocesses=4",
            "--override-ini=asyncio_mode=auto",
            "--tb=short",
            *left_out,
            "tests",
        ]
        environment = dict(os.environ, PYTHONPATH=f"{suite}:{HERE}", PYTHONDONTWRITEBYTECODE="1")
        output = self.output(*line, cwd=suite, env=environment, timeout=500)
        self.assertGreater(int(re.search(r"(\d+) passed", output).group(1)), 120, output)
