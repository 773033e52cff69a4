// Watches a key and a service with the npm package `consul`, and holds a lock. See ../applications.py.
"use strict";

const Consul = require("consul");

const [host, port] = process.env.CONSUL_HTTP_ADDR.split(":");
const consul = new Consul({ host, port, defaults: { token: process.env.CONSUL_HTTP_TOKEN } });
const seen = {};

function follow(name, method, options, text) {
  const watch = consul.watch({ method, options, backoffMax: 1000 });
  // The watch retries after an error.
  watch.on("error", (error) => console.error(error.message));
  watch.on("change", (data) => {
    seen[name] = text(data);
    if ("color" in seen && "ports" in seen) console.log("sees", seen.color, seen.ports);
  });
}

async function lead() {
  const { ID } = await consul.session.create({ ttl: "30s" });
  await consul.kv.set({ key: "leader", value: "shop", acquire: ID });
  setInterval(() => consul.session.renew(ID).catch((error) => console.error(error.message)), 1000);
}

const ports = (instances) => instances.map(({ Service }) => Service.Port).join(" ");
follow("color", consul.kv.get, { key: "config/shop/color" }, (entry) => entry?.Value);
follow("ports", consul.health.service, { service: "web", passing: true }, ports);
lead();
