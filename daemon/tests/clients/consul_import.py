"""`konsulctl migrate plan`, and the imports between Konsul and Consul 1.8.7, which has access control and another datacenter."""

import json
import os
import urllib.error
import urllib.request

import consul_cli
from frame import until
from frame.cluster import ROOT, Node, own_port

READ_ALL = 'key_prefix "" { policy = "read" }'
NO_SECRETS = 'key_prefix "secret/" { policy = "deny" }'
DISCOVERY = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
QUESTIONS = [
    {"Resource": resource, "Segment": name, "Access": access}
    for resource, names in {
        "key": ["app/a", "app/hidden/a", "secret/a", "other"],
        "service": ["web", "web2", "db"],
        "node": ["db1", "db2"],
        "operator": [""],
        "acl": [""],
    }.items()
    for name in names
    for access in ("read", "write")
]


def joinable():
    """Returns the settings of a node that can create join tokens."""
    return dict.fromkeys(("peer.listen", "peer.advertise"), f"127.0.0.1:{own_port()}")


class Api:
    """A cluster of either kind, with its management token."""

    def __init__(self, url, token, file):
        self.url, self.token, self.file = url, token, file
        file.write_text(token)

    def ask(self, method, path, body=None, token=None):
        data = None if body is None else json.dumps(body).encode()
        headers = {"X-Consul-Token": self.token if token is None else token}
        request = urllib.request.Request(f"{self.url}/v1/{path}", data=data, method=method, headers=headers)
        with urllib.request.urlopen(request, timeout=30) as answer:
            return json.loads(answer.read() or "null")

    def policy(self, name, rules, *datacenters):
        self.ask("PUT", "acl/policy", {"Name": name, "Rules": rules, "Datacenters": datacenters})
        return {"Name": name}

    def secret(self, **members):
        return self.ask("PUT", "acl/token", members)["SecretID"]

    def allowed(self, token):
        """The questions that the cluster answers with yes; None: it does not know the token."""
        try:
            answers = self.ask("POST", "internal/acl/authorize", QUESTIONS, token)
        except urllib.error.HTTPError as error:
            with error:
                assert error.code == 403, error
                return None
        return [question for question, answer in zip(QUESTIONS, answers, strict=True) if answer["Allow"]]

    def register(self, node, service, *checks):
        """Registers a service. Its checks pass; `serfHealth` and `disk` belong to the host."""
        checks = [
            {"CheckID": check, "Name": check, "Status": "passing"} | ({} if check in ("serfHealth", "disk") else {"ServiceID": service})
            for check in checks
        ]
        self.ask(
            "PUT", "catalog/register", {"Node": node, "Address": "127.0.0.1", "Service": {"Service": service, "Port": 80}, "Checks": checks}
        )

    def checks(self, node):
        return {check["CheckID"]: check for check in self.ask("GET", f"health/node/{node}")}


class WithBoth(consul_cli.WithServer):
    access = ()

    def setUp(self):
        root, _, there = self.server(datacenter="fra1", primary_datacenter="fra1")
        self.old = Api(f"http://{there}", root, self.scratch / "consul.token")
        self.new = Api(self.node.url, self.node.token, self.scratch / "konsul.token")
        until("Consul is in its catalog", lambda: self.old.ask("GET", "catalog/service/consul"))
        until("Konsul is in its catalog", lambda: self.new.ask("GET", "catalog/service/consul"))

    def konsulctl(self, cluster, *words, token=None, **options):
        environment = dict(os.environ, KONSUL_HTTP_TOKEN=token or cluster.token, PATH=f"{ROOT}/target/debug:{os.environ['PATH']}")
        return self.output(ROOT / "target/debug/konsulctl", "--server", cluster.url, *words, env=environment, **options)

    def copy(self, noun, source, destination, **options):
        """Returns the result of an import, with the subjects of its list `left`."""
        words = noun, "import", source.url, "--token-file", source.file, "--json"
        result = json.loads(self.konsulctl(destination, *words, **options))
        return result | {"subjects": sorted(line.split(": ")[0] for line in result["left"])}

    def weak(self, rules):
        """Returns Consul as a token with these rules sees it."""
        secret = self.old.secret(Policies=[self.old.policy(f"weak{len(rules)}", rules)])
        return Api(self.old.url, secret, self.scratch / "weak.token")


class Tokens(WithBoth):
    def legacy(self, secret, rules):
        self.old.ask("PUT", "acl/create", {"ID": secret, "Type": "client", "Rules": rules})
        return secret

    def accessor(self, secret):
        # Consul assigns that of a legacy token a moment after its creation.
        return until("the token has an accessor", lambda: self.old.ask("GET", "acl/token/self", token=secret)["AccessorID"])

    def test_a_token_keeps_exactly_its_permissions_or_is_named(self):
        old, new = self.old, self.new
        everything = old.policy("everything", READ_ALL)
        exact = [
            old.secret(Policies=[everything, old.policy("here", NO_SECRETS, "fra1")]),
            old.secret(Policies=[everything, old.policy("elsewhere", 'key_prefix "" { policy = "write" }', "dc1")]),
            old.secret(ServiceIdentities=[{"ServiceName": "web", "Datacenters": ["fra1"]}, {"ServiceName": "db", "Datacenters": ["dc1"]}]),
            old.secret(NodeIdentities=[{"NodeName": "db1", "Datacenter": "fra1"}, {"NodeName": "db2", "Datacenter": "dc1"}]),
            self.legacy("in HCL", 'key "app/" { policy = "write" } key "app/hidden" { policy = "deny" } operator = "read"'),
            self.legacy("in JSON", json.dumps({"service": {"web": {"policy": "write"}}, "operator": "write"})),
        ]
        accessors = [self.accessor(secret) for secret in exact]
        before = new.ask("GET", "acl/policies")
        self.assertIn(
            "nothing was changed", self.konsulctl(new, "acl", "import", old.url, "--token-file", self.weak('acl = "read"').file, code=3)
        )
        self.assertEqual(new.ask("GET", "acl/policies"), before)
        self.assertIn("datacenter fra1", " ".join(self.copy("acl", old, new)["notes"]))

        # Consul ignores the misspelled rule, and Konsul refuses it. A policy of the same name must not take its place.
        new.policy("misspelled", "")
        role = {"Name": "careful", "Policies": [old.policy("misspelled", f'{NO_SECRETS} srevice "a" {{ policy = "read" }}')]}
        old.ask("PUT", "acl/role", role)
        inexact = [
            self.legacy("ignored", 'acl = "write"'),
            self.legacy("ignored prefix", 'key_prefix "" { policy = "write" }'),
            self.legacy("upper case", 'key "" { policy = "read" } KEY "secret/" { policy = "deny" }'),
            old.secret(Policies=[everything], Roles=[{"Name": "careful"}]),
        ]
        lost = [self.accessor(secret) for secret in inexact]
        old.ask("PUT", "agent/token/default", {"Token": exact[0]})
        result = self.copy("acl", old, new, code=1)
        self.assertEqual(
            result["subjects"],
            sorted(
                [
                    "default token",
                    "policy misspelled",
                    "role careful",
                    *(f"token {accessor}" for accessor in lost),
                    *(f"policy legacy-{accessor}" for accessor in lost[:3]),
                ]
            ),
        )
        self.assertIn(accessors[0], result["left"][-1])

        for secret in exact:
            self.assertTrue(old.allowed(secret), secret)
            self.assertEqual(new.allowed(secret), old.allowed(secret), secret)
        for secret in inexact:
            self.assertIsNone(new.allowed(secret), secret)
        # DNS has the permissions of a client without a token.
        self.assertTrue(new.ask("GET", "catalog/service/consul", token=""))

    def test_policies_and_roles_keep_their_ids_unless_the_destination_has_given_them_away(self):
        old, new = self.old, self.new
        role = old.ask("PUT", "acl/role", {"Name": "team", "Policies": [old.policy("first", READ_ALL)]})
        self.copy("acl", old, new)
        self.assertEqual(new.ask("GET", f"acl/role/{role['ID']}")["Policies"], role["Policies"])

        taken = role["Policies"][0]["ID"]
        old.ask("PUT", f"acl/policy/{taken}", {"Name": "second", "Rules": READ_ALL})
        self.copy("acl", old, new)
        self.assertNotEqual(new.ask("GET", "acl/policy/name/second")["ID"], taken)
        for given, status in ((taken, 500), ("first", 400)):
            with self.assertRaises(urllib.error.HTTPError) as refusal:
                new.ask("PUT", f"acl/policy?id={given}", {"Name": "third"})
            with refusal.exception as error:
                self.assertEqual(error.code, status)
        self.assertEqual(new.ask("GET", f"acl/policy/{taken}")["Name"], "first")

    def test_an_export_from_consul_warns_unless_the_token_sees_all_keys(self):
        for key in ("app/a", "secret/a"):
            self.old.ask("PUT", f"kv/{key}", 1)
        weak = self.weak(f"{READ_ALL} {NO_SECRETS}").token
        file = self.scratch / "keys.ndjson"
        self.assertIn("may be incomplete", self.konsulctl(self.old, "kv", "export", token=weak))
        self.assertNotIn("may be incomplete", self.konsulctl(self.old, "kv", "export", "--partial", token=weak))
        self.assertNotIn("may be incomplete", self.konsulctl(self.old, "kv", "export"))
        self.assertIn("2 keys exported", self.konsulctl(self.old, "kv", "export", "--output", file))
        part = self.new.secret(Policies=[self.new.policy("app", 'key_prefix "app/" { policy = "write" }')])
        self.assertIn("secret/a", self.konsulctl(self.new, "kv", "import", file, token=part, code=1))
        self.assertIn("2 keys imported", self.konsulctl(self.new, "kv", "import", file))


class Services(WithBoth):
    settings = joinable()

    def test_queries_come_along_and_a_host_that_joins_loses_its_copies(self):
        old, new = self.old, self.new
        old.register("n4", "shop", "service:shop", "disk")
        old.ask("PUT", "catalog/register", {"Node": "printer", "Address": "10.0.0.9"})
        old.ask("POST", "query", {"Name": "near", "Service": {"Service": "shop", "Failover": {"Datacenters": ["fra1", "ams1"]}}})
        old.ask("POST", "query", {"Name": "own", "Service": {"Service": "shop"}, "Token": new.token})
        old.ask("POST", "query", {"Name": "both", "Service": {"Service": "shop"}})
        new.ask("POST", "query", {"Name": "both", "Service": {"Service": "db"}})
        for _ in range(2):
            result = self.copy("services", old, new)
            self.assertEqual((result["hosts"], result["queries"], result["unchecked"]), (2, 2, ["n4"]))
            self.assertEqual(result["subjects"], ["prepared query both", "the name of the datacenter fra1"])
        failovers = {query["Name"]: query["Service"]["Failover"]["Datacenters"] for query in new.ask("GET", "query")}
        self.assertEqual(failovers["near"], ["fra1", "ams1"])
        self.assertIn('http.datacenter = "fra1"', result["left"][0])
        self.assertEqual([len(new.ask("GET", f"query/{name}/execute")["Nodes"]) for name in ("near", "own", "both")], [1, 1, 0])
        self.assertIn("entries that the token may not read", self.copy("services", self.weak(DISCOVERY), new)["subjects"])

        old.ask("PUT", "catalog/deregister", {"Node": "n4"})
        agent = Node(4, self.scratch)
        self.cluster.agents.append(agent)
        self.cluster.enter(agent, "agent", {"dns.listen": []})
        until("the agent is in the catalog", lambda: "serfHealth" in new.checks("n4"))
        new.register("n4", "mail", "smtp")
        self.assertIn("check disk, check service:shop, service shop", self.copy("services", old, new)["notes"][0])
        self.assertEqual(sorted(new.checks("n4")), ["serfHealth", "smtp"])
        self.assertEqual(list(new.ask("GET", "catalog/node/n4")["Services"]), ["mail"])


class Plan(WithBoth):
    def plan(self, source, *options, code):
        return self.konsulctl(self.new, "migrate", "plan", source.url, "--token-file", source.file, *options, code=code)

    def test_objects_and_settings_get_the_verdicts_that_an_import_confirms(self):
        old = self.old
        files = self.scratch / "consul.d"
        files.mkdir()
        (files / "a.hcl").write_text('encrypt = "gossip secret" connect { enabled = true } ports { grpc = 8502 }')
        # Without proxies and intentions, neither these settings nor this entry have an effect.
        old.ask("PUT", "config", {"Kind": "service-defaults", "Name": "db"})
        (files / "notes.txt").write_text("Consul does not read this.")
        self.assertIn("would be lost. Check", self.plan(old, "--config", files, code=0))
        (files / "b.json").write_text('{"services": [{"name": "web"}, {"name": "db", "check": {"tcp": "db:5432", "interval": "often"}}]}')
        self.assertIn(f"service db in {files / 'b.json'}: ", self.plan(old, "--config", files, code=7))
        (files / "b.json").write_text('{"encrypt": "gossip secret')
        said = self.plan(old, "--config", files, code=7)
        self.assertIn("b.json: they are unknown: line 1", said)
        self.assertNotIn("gossip secret", said)
        self.assertIn("management token", self.plan(self.weak(f"{READ_ALL} {DISCOVERY}"), code=3))
        self.assertIn("is not Consul", self.plan(self.new, code=3))

        old.register("db1", "db", "ping")
        for key in ("k" * 1024, "k" * 1025):
            old.ask("PUT", f"kv/{key}", 1)
        old.ask("PUT", "session/create", {"Name": "leader", "Checks": []})
        old.ask("POST", "connect/intentions", {"SourceName": "web", "DestinationName": "db", "Action": "deny"})
        old.ask("POST", "query", {"Name": "mesh", "Service": {"Service": "db", "Connect": True}})
        secret = old.secret(Policies=[old.policy("misspelled", 'srevice "a" { policy = "read" }')])
        said = self.plan(old, "--json", code=7)
        self.assertNotIn(secret, said)
        plan = {verdict: [line["what"] for line in lines] for verdict, lines in json.loads(said).items()}
        config = self.scratch / "consul.json"
        for what in ("1 key", "host db1", "service db on db1", "check ping on db1", f"datacenter in {config}"):
            self.assertIn(what, plan["comes_along"])
        self.assertTrue(any(what.startswith('session "leader"') for what in plan["comes_along"]))
        self.assertIn("dev in the command line", plan["not_needed"])
        for start in ("key kkk", "intention web => db", "service-defaults db"):
            self.assertTrue(any(what.startswith(start) for what in plan["stays_behind"]), start)

        left = self.copy("acl", old, self.new, code=1)["subjects"] + self.copy("services", old, self.new)["subjects"]
        left.remove("the name of the datacenter fra1")
        self.assertCountEqual([what for what in plan["stays_behind"] if what.startswith(("policy", "token", "prepared"))], left)
        self.assertEqual(len(left), 3)
        self.assertTrue(self.new.ask("PUT", f"kv/{'k' * 1024}", 1))


class Leaving(WithBoth):
    settings = joinable()

    def test_consul_gets_tokens_queries_and_hosts_that_it_does_not_reap(self):
        old, new = self.old, self.new
        # This creates the certificate authority, without which Konsul keeps only the hashes of secrets.
        self.cluster.konsulctl("cluster", "generate-token")
        secret = new.secret(Policies=[new.policy("everything", READ_ALL), new.policy("here", NO_SECRETS, "dc1")])
        self.copy("acl", new, old)
        for token in (secret, new.token):
            self.assertEqual(old.allowed(token), new.allowed(token))

        new.register("n1", "web", "up")
        new.register("n1", "db", "ping")
        new.ask("POST", "query", {"Name": "near", "Service": {"Service": "web"}})
        self.assertEqual(self.copy("services", new, old)["services"], 2)
        new.ask("PUT", "catalog/deregister", {"Node": "n1", "ServiceID": "db"})
        self.assertEqual(self.copy("services", new, old)["subjects"], ["the name of the datacenter dc1"])
        # Within a minute, Consul would remove a host that has a check `serfHealth` and is no member.
        self.assertEqual(sorted(old.checks("n1")), ["imported-liveness", "up"])
        self.assertEqual(len(old.ask("GET", "query/near/execute")["Nodes"]), 1)
