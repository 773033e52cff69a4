"""The command line `consul` of Consul 1.8.7."""

import base64
import json
import os
import subprocess
import time

from frame import ClientTest, Debian, IssuerTest, until
from frame.cluster import own_port

CONSUL = Debian("bullseye", "consul")


class WithConsul(ClientTest):
    packages = (CONSUL,)

    def consul(self, *words, token="", **options):
        """What `consul …` prints."""
        environment = dict(os.environ, CONSUL_HTTP_ADDR=self.node.address, CONSUL_HTTP_TOKEN=token)
        return self.output(CONSUL.program("consul"), *words, env=environment, **options)


class ConsulTokens(WithConsul):
    """`consul acl …`, with a management token."""

    access = ()

    def test_the_cli_manages_tokens_policies_and_roles(self):
        root = self.node.token
        self.assertIn("403", self.consul("acl", "bootstrap", code=1))
        self.assertIn("Permission denied", self.consul("kv", "put", "app/a", "1", code=1))

        # `consul lock` first requests the name of the agent.
        rules = 'key_prefix "app/" { policy = "write" } session_prefix "" { policy = "write" } agent_prefix "" { policy = "read" }'
        self.consul("acl", "policy", "create", "-name=app", f"-rules={rules}", token=root)
        self.assertIn("key_prefix", self.consul("acl", "policy", "read", "-name=app", token=root))
        self.assertRegex(self.consul("acl", "policy", "list", token=root), r"(?s)global-management.*app")
        self.consul("acl", "role", "create", "-name=deploy", "-policy-name=app", token=root)
        self.assertIn("deploy", self.consul("acl", "role", "list", token=root))
        made = json.loads(self.consul("acl", "token", "create", "-role-name=deploy", "-format=json", token=root))
        accessor, secret = made["AccessorID"], made["SecretID"]

        self.consul("kv", "put", "app/a", "1", token=secret)
        self.assertIn("403", self.consul("kv", "get", "other", token=secret, code=1))
        self.consul("lock", "app/lock", "true", token=secret)
        self.assertIn(secret, self.consul("acl", "token", "read", "-self", token=secret))
        self.consul("acl", "token", "update", f"-id={accessor}", "-description=deploys", "-merge-roles", token=root)
        self.assertIn("deploys", self.consul("acl", "token", "read", f"-id={accessor}", token=root))
        self.assertIn("deploys", self.consul("acl", "token", "clone", f"-id={accessor}", token=root))
        self.consul("acl", "token", "delete", f"-id={accessor}", token=root)
        self.assertIn("403", self.consul("kv", "get", "app/a", token=secret, code=1))
        self.consul("acl", "role", "delete", "-name=deploy", token=root)
        self.consul("acl", "policy", "delete", "-name=app", token=root)
        self.assertNotIn("app", self.consul("acl", "policy", "list", token=root))


class ConsulApplication(WithConsul):
    """The commands of an application, with the token that the manual creates for it."""

    access = ("--keys=web/", "--service=web")

    def test_one_token_allows_keys_locks_the_service_and_the_catalog(self):
        self.consul("kv", "put", "web/color", "blue", token=self.token)
        self.assertEqual(self.consul("kv", "get", "-recurse", "web/", token=self.token), "web/color:blue\n")
        self.consul("lock", "web/lock", "true", token=self.token)
        self.consul("services", "register", "-name=web", "-port=80", token=self.token)
        until("the service is in the catalog", lambda: "web" in self.consul("catalog", "services", token=self.token))
        self.assertIn("403", self.consul("kv", "put", "other", "1", token=self.token, code=1))
        self.assertIn("403", self.consul("kv", "export", "web/", code=1))


class ConsulLogin(WithConsul):
    """`consul login` with a signed token."""

    access = ()

    def signed(self, claims):
        """A signed token, and the public key that checks it."""
        key = self.scratch / "issuer.pem"
        self.output("openssl", "genrsa", "-out", key, "2048")
        text = [json.dumps(part).encode() for part in ({"alg": "RS256"}, {"exp": int(time.time()) + 300, **claims})]
        message = b".".join(base64.urlsafe_b64encode(part).rstrip(b"=") for part in text)
        signature = subprocess.run(["openssl", "dgst", "-sha256", "-sign", key], input=message, check=True, stdout=subprocess.PIPE).stdout
        token = message + b"." + base64.urlsafe_b64encode(signature).rstrip(b"=")
        public = subprocess.run(
            ["openssl", "rsa", "-in", key, "-pubout"], check=True, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        ).stdout
        return token.decode(), public

    def test_the_cli_logs_in_with_a_signed_token(self):
        root = self.node.token
        token, public = self.signed({"sub": "web"})
        config = self.scratch / "method.json"
        config.write_text(json.dumps({"JWTValidationPubKeys": [public], "ClaimMappings": {"sub": "name"}}))
        self.consul("acl", "auth-method", "create", "-type=jwt", "-name=ci", f"-config=@{config}", "-max-token-ttl=5m", token=root)
        self.assertIn("ci", self.consul("acl", "auth-method", "list", token=root))
        self.assertIn("JWTValidationPubKeys", self.consul("acl", "auth-method", "read", "-name=ci", token=root))
        self.consul(
            "acl",
            "binding-rule",
            "create",
            "-method=ci",
            "-bind-type=service",
            "-bind-name=${value.name}",
            '-selector=value.name matches "w.*"',
            token=root,
        )
        self.assertIn("value.name", self.consul("acl", "binding-rule", "list", "-method=ci", token=root))
        bearer, sink = self.scratch / "bearer", self.scratch / "sink"
        bearer.write_text(token)
        self.consul("login", "-method=ci", f"-bearer-token-file={bearer}", f"-token-sink-file={sink}", "-meta=job=web")
        secret = sink.read_text().strip()
        self.assertIn("web", self.consul("acl", "token", "read", "-self", token=secret))
        self.consul("logout", token=secret)
        self.assertIn("403", self.consul("acl", "token", "read", "-self", token=secret, code=1))
        self.consul("acl", "auth-method", "delete", "-name=ci", token=root)


class WithServer(WithConsul):
    """Beside a real Consul with access control."""

    def server(self, **settings):
        """Starts it, with further settings. Returns its first token, and how to ask it."""
        there, ports = f"127.0.0.1:{own_port()}", {name: -1 for name in ("https", "grpc", "dns")}
        ports |= {name: own_port() for name in ("server", "serf_lan", "serf_wan")} | {"http": int(there.split(":")[1])}
        config = self.scratch / "consul.json"
        config.write_text(json.dumps({"ports": ports, "acl": {"enabled": True, "default_policy": "deny"}} | settings))
        with (self.scratch / "consul.log").open("w") as log:
            process = subprocess.Popen(
                [CONSUL.program("consul"), "agent", "-dev", f"-config-file={config}"], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)

        def old(*words, token="", **options):
            environment = dict(os.environ, CONSUL_HTTP_ADDR=there, CONSUL_HTTP_TOKEN=token)
            return subprocess.run(
                [CONSUL.program("consul"), *words],
                env=environment,
                stdout=subprocess.PIPE,
                text=True,
                stderr=subprocess.DEVNULL,
                timeout=30,
                check=False,
                **options,
            ).stdout

        root = json.loads(until("Consul has a leader", lambda: old("acl", "bootstrap", "-format=json")))["SecretID"]
        return root, old, there


class ConsulMigration(WithServer):
    """`konsulctl acl import` from a real Consul with access control."""

    access = ()

    def test_clients_keep_their_existing_tokens(self):
        root, old, there = self.server()
        old("acl", "policy", "create", "-name=app", '-rules=key_prefix "app/" { policy = "write" }', token=root)
        old("acl", "role", "create", "-name=deploy", "-policy-name=app", "-service-identity=web", token=root)
        secret = json.loads(old("acl", "token", "create", "-role-name=deploy", "-format=json", token=root))["SecretID"]
        file = self.scratch / "root.token"
        file.write_text(root)
        for _ in range(2):
            said = self.cluster.konsulctl("acl", "import", f"http://{there}", f"--token-file={file}")
            self.assertIn("1 policy, 1 role, 3 tokens", said)
        self.consul("kv", "put", "app/a", "1", token=secret)
        self.assertIn("403", self.consul("kv", "put", "other", "1", token=secret, code=1))
        self.consul("acl", "policy", "list", token=root)


class ConsulTrustsTenant(WithServer, IssuerTest):
    """Consul's own login by JWT accepts the signed tokens of a tenant."""

    def test_tokens_are_verified_across_a_key_rotation(self):
        root, old, _ = self.server()
        config = json.dumps({"OIDCDiscoveryURL": self.issuer, "BoundAudiences": ["orders"], "ClaimMappings": {"sub": "name"}})
        self.assertIn("acme", old("acl", "auth-method", "create", "-type=jwt", "-name=acme", f"-config={config}", token=root))
        old("acl", "binding-rule", "create", "-method=acme", "-bind-type=service", "-bind-name=${value.name}", token=root)
        bearer, sink = self.scratch / "bearer", self.scratch / "sink"

        def accepts(token):
            bearer.write_text(token)
            sink.unlink(missing_ok=True)
            old("login", "-method=acme", f"-bearer-token-file={bearer}", f"-token-sink-file={sink}")
            return sink.exists() and "web" in old("acl", "token", "read", "-self", token=sink.read_text().strip())

        self.check_rotation(accepts)


class ConsulCommandLine(WithConsul):
    def watch(self, *words):
        """`consul watch` that appends what its handler reads to a file, a line each; returns that file."""
        seen = self.scratch / f"{self.id()}.seen"
        seen.touch()
        handler = f"cat >>'{seen}'"
        environment = dict(os.environ, CONSUL_HTTP_ADDR=self.node.address)
        process = subprocess.Popen(
            [CONSUL.program("consul"), "watch", *words, handler],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return seen

    def test_keys_can_be_written_and_read(self):
        self.assertIn("Data written to: app/color", self.consul("kv", "put", "app/color", "blue"))
        self.assertEqual(self.consul("kv", "get", "app/color"), "blue\n")
        self.assertIn("ModifyIndex", self.consul("kv", "get", "-detailed", "app/color"))
        self.assertIn("Did not write to app/color", self.consul("kv", "put", "-cas", "-modify-index=1", "app/color", "red", code=1))
        self.consul("kv", "put", "app/size", "7")
        self.assertEqual(self.consul("kv", "get", "-recurse", "app/"), "app/color:blue\napp/size:7\n")
        self.assertEqual(self.consul("kv", "get", "-keys", "-separator=/", "app"), "app/\n")
        exported = self.consul("kv", "export", "app/")
        self.assertEqual([entry["key"] for entry in json.loads(exported)], ["app/color", "app/size"])
        self.consul("kv", "delete", "-recurse", "app/")
        self.assertIn("No key exists at: app/color", self.consul("kv", "get", "app/color", code=1))
        self.assertIn("Imported: app/size", self.consul("kv", "import", exported))
        self.assertEqual(self.consul("kv", "get", "app/size"), "7\n")

    def test_a_key_and_a_prefix_can_be_watched(self):
        seen = self.watch("-type=keyprefix", "-prefix=watched/")
        self.consul("kv", "put", "watched/a", "1")
        until("the handler has read the key", lambda: '"watched/a"' in seen.read_text())
        self.consul("kv", "put", "watched/b", "2")
        until("the handler has read both keys", lambda: '"watched/b"' in seen.read_text())

    def test_the_catalog_can_be_read(self):
        self.assertEqual(self.consul("catalog", "datacenters"), "dc1\n")
        web = {
            "Node": "web1",
            "Address": "10.0.0.9",
            "NodeMeta": {"rack": "a"},
            "Service": {"Service": "web", "Port": 80, "Tags": ["v1"]},
            "Check": {"Name": "http", "Status": "passing", "ServiceID": "web"},
        }
        self.assertTrue(self.node.put("/v1/catalog/register", web))
        self.assertIn("web1", self.consul("catalog", "nodes"))
        self.assertIn("10.0.0.9", self.consul("catalog", "nodes", "-service=web", "-detailed"))
        self.assertNotIn("n1", self.consul("catalog", "nodes", "-node-meta=rack=a"))
        self.assertRegex(self.consul("catalog", "services", "-tags"), r"web +v1")
        self.assertEqual(self.consul("catalog", "services", "-node=web1"), "web\n")

    def test_watches_report_services_nodes_and_checks(self):
        seen = {
            kind: self.watch(f"-type={kind}", *options)
            for kind, options in {"service": ["-service=watched"], "services": [], "nodes": [], "checks": ["-state=critical"]}.items()
        }
        self.node.put(
            "/v1/catalog/register",
            {
                "Node": "watched1",
                "Address": "10.0.0.8",
                "Service": {"Service": "watched"},
                "Check": {"Name": "probe", "Status": "critical", "ServiceID": "watched"},
            },
        )
        for kind, text in {"service": "10.0.0.8", "services": '"watched"', "nodes": '"watched1"', "checks": '"probe"'}.items():
            until(f"the watch of {kind} has seen the service", lambda: text in seen[kind].read_text())

    def test_events_can_be_fired(self):
        seen = self.watch("-type=event", "-name=deploy")
        self.assertIn("Event ID: ", self.consul("event", "-name=deploy", "first"))
        until("the handler has read the event", lambda: '"Zmlyc3Q="' in seen.read_text())
        self.consul("event", "-name=deploy", "-service=none", "not for this host")
        self.consul("event", "-name=deploy", "second")
        until("the handler has read the next event", lambda: '"c2Vjb25k"' in seen.read_text())
        # The handler receives each event once.
        self.assertEqual(seen.read_text().count('"Zmlyc3Q="'), 1)
        self.assertEqual(len(self.node.get("/v1/event/list?name=deploy")), 2)


class ConsulOperator(WithConsul):
    """`consul operator` and `consul snapshot`, with a management token."""

    access = ()

    def consul(self, *words, **options):
        return super().consul(*words, token=self.node.token, **options)

    def test_the_commands_for_raft_and_autopilot_work(self):
        self.assertRegex(self.consul("operator", "raft", "list-peers"), r"n1 .*leader .*true")
        self.assertIn("CleanupDeadServers = true", self.consul("operator", "autopilot", "get-config"))
        self.consul("operator", "autopilot", "set-config", "-cleanup-dead-servers=false")
        self.assertIn("CleanupDeadServers = false", self.consul("operator", "autopilot", "get-config"))

    def test_the_commands_for_snapshots_work(self):
        archive = self.scratch / "state.snap"
        self.consul("kv", "put", "kept", "old")
        self.assertIn("Saved and verified snapshot", self.consul("snapshot", "save", archive))
        self.assertIn("Index", self.consul("snapshot", "inspect", archive))
        self.consul("kv", "put", "kept", "new")
        self.assertIn("Restored snapshot", self.consul("snapshot", "restore", archive))
        self.assertEqual(self.consul("kv", "get", "kept"), "old\n")
