"""openapi-python-client, which generates a client from the OpenAPI document of a node."""

import json
import os

from frame import ClientTest, Pypi

GENERATOR = Pypi("openapi-python-client==0.29.1")
REGISTER = """
import sys
from generated import Client
from generated.api.default import put_v1_agent_service_register as register
from generated.models import PutV1AgentServiceRegisterBody as Service
from generated.models import PutV1AgentServiceRegisterBodyCheck as Check
from generated.models import PutV1AgentServiceRegisterBodyCheckStatus as Status
from generated.models import PutV1AgentServiceRegisterBodyWeights as Weights

check = Check(ttl="30s", status=Status.PASSING)
service = Service(name="web", port=80, check=check, weights=Weights(passing=10, warning=2))
answer = register.sync_detailed(client=Client(base_url=sys.argv[1]), body=service)
print(int(answer.status_code), answer.content.decode())
"""
# Each line reads members of a typed answer.
READ = """
import sys
from generated import Client
from generated.api.default import (
    get_v1_acl_mode, get_v1_catalog_nodes, get_v1_catalog_services, get_v1_cluster_history_key, get_v1_cluster_keys_key,
    get_v1_cluster_problems, get_v1_cluster_status, get_v1_health_service_service, get_v1_kv_key, get_v1_session_list, get_v1_status_leader)

client = Client(base_url=sys.argv[1])
read = lambda route, *path: route.sync(*path, client=client)
print([(entry.key, entry.value) for entry in read(get_v1_kv_key, "app/color")])
print([(entry.name, entry.size, entry.is_folder) for entry in read(get_v1_cluster_keys_key, "app/").entries])
print([(change.kind, change.index > 0) for change in read(get_v1_cluster_history_key, "app/color").changes])
print([(found.service.port, found.checks[0].status) for found in read(get_v1_health_service_service, "web")])
print(read(get_v1_catalog_nodes)[0].node)
print(read(get_v1_catalog_services)["web"])
print([(session.name, session.ttl) for session in read(get_v1_session_list)])
status = read(get_v1_cluster_status)
print(status.leader.name, status.has_quorum, [member.role for member in status.members])
print(read(get_v1_cluster_problems).cluster.members)
print(read(get_v1_acl_mode).mode)
print(read(get_v1_status_leader).count(":"))
"""
SHOWN = """
[('app/color', 'Ymx1ZQ==')]
[('color', 4, False)]
[('created', True)]
[(80, 'passing')]
n1
['v1']
[('nightly', '30s')]
n1 True ['leader']
1
off
1
"""


class OpenApi(ClientTest):
    packages = (GENERATOR,)

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        document = cls.scratch / "openapi.json"
        document.write_text(json.dumps(cls.node.get("/v1/openapi.json")))
        cls.said = cls.output(
            cls(),
            GENERATOR.program("openapi-python-client"),
            "generate",
            "--path",
            document,
            "--output-path",
            cls.scratch / "generated",
            "--meta",
            "none",
            timeout=300,
        )

    def client(self, program):
        """Returns the output of a program that uses the generated client."""
        environment = dict(os.environ, PYTHONPATH=str(self.scratch))
        return self.output(GENERATOR.program(), "-c", program, self.node.url, env=environment).strip()

    def test_the_generator_understands_every_route(self):
        self.assertNotIn("PARSE", self.said.upper())

    def test_a_generated_client_reads_typed_answers(self):
        self.node.put("/v1/kv/app/color", b"blue")
        self.node.put("/v1/agent/service/register", {"Name": "web", "Port": 80, "Tags": ["v1"]})
        self.node.put("/v1/session/create", {"Name": "nightly", "TTL": "30s"})
        self.assertEqual(self.client(READ), SHOWN.strip())

    def test_a_generated_client_registers_a_service_with_a_check_and_weights(self):
        self.assertEqual(self.client(REGISTER), "200")
        [found] = self.node.get("/v1/health/service/web?passing")
        self.assertEqual(found["Service"]["Weights"], {"Passing": 10, "Warning": 2})
        self.assertIn("service:web", [check["CheckID"] for check in found["Checks"]])
