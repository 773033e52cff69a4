// Calls of the npm package `consul`; the argument is HOST:PORT of a server.
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const Consul = require("consul");

const [host, port] = process.argv[2].split(":");
// Its calls for prepared queries show no token of `defaults`.
const consul = new Consul({ host, port, headers: { "X-Consul-Token": process.env.TOKEN } });

async function keys() {
  assert.equal(await consul.kv.set("app/color", "blue"), true);
  assert.equal((await consul.kv.get("app/color")).Value, "blue");
  assert.equal(await consul.kv.get("app/none"), undefined);
  assert.ok(!(await consul.kv.set({ key: "app/color", value: "red", cas: "1" })));
  assert.deepEqual(await consul.kv.keys("app/"), ["app/color"]);
  await consul.kv.del({ key: "app/", recurse: true });
  await assert.rejects(consul.kv.keys("app/"), /not found/);
}

async function transactions() {
  const value = Buffer.from("1").toString("base64");
  const done = await consul.transaction.create([{ KV: { Verb: "set", Key: "app/txn", Value: value } }]);
  assert.equal(done.Results[0].KV.Key, "app/txn");
  const refused = consul.transaction.create([{ KV: { Verb: "check-not-exists", Key: "app/txn" } }]);
  await assert.rejects(refused, /conflict/i);
}

async function watch() {
  const watched = consul.watch({ method: consul.kv.get, options: { key: "app/watched" } });
  await once(watched, "change");
  // Asked for before the write: the news may arrive before the answer to the write.
  const change = once(watched, "change");
  await consul.kv.set("app/watched", "1");
  const [entry] = await change;
  assert.equal(entry.Value, "1");
  watched.end();
}

async function status() {
  assert.match(await consul.status.leader(), /:\d+$/);
  assert.equal((await consul.status.peers()).length, 1);
  assert.ok((await consul.agent.self()).Config.NodeName);
}

async function catalog() {
  assert.equal((await consul.catalog.node.list())[0].Node, "n1");
  assert.deepEqual(Object.keys(await consul.catalog.service.list()), ["consul"]);
  const [instance] = await consul.health.service({ service: "consul", passing: true });
  assert.equal(instance.Node.Node, "n1");
}

async function events() {
  const fired = await consul.event.fire("deploy", "v2");
  const [event] = await consul.event.list("deploy");
  assert.deepEqual([event.ID, event.Payload], [fired.ID, "v2"]);
}

async function queries() {
  const { ID } = await consul.query.create({ name: "servers", service: { service: "consul", onlypassing: true } });
  assert.equal((await consul.query.get(ID)).Service.Service, "consul");
  assert.equal((await consul.query.execute("servers")).Nodes[0].Node.Node, "n1");
  await consul.query.explain("servers");
  await consul.query.update({ query: ID, name: "others", service: { service: "none" } });
  assert.deepEqual((await consul.query.execute("others")).Nodes, []);
  await consul.query.destroy(ID);
  assert.deepEqual(await consul.query.list(), []);
}

async function main() {
  for (const part of [keys, transactions, watch, status, catalog, events, queries]) await part();
  console.log("done");
  // The watch that ended may still wait for its last answer.
  process.exit(0);
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
