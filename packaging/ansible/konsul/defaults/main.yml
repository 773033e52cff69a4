# The group of the inventory with the servers, usually three or five hosts. All other hosts of the play become agents.
konsul_group: konsul_servers

# URL of the folder with the releases, or of a copy of it. Empty: the hosts already have a source of the package.
konsul_repository: ""

# Version of the package, such as "0.3.0". Empty: the newest one on new hosts, and no upgrade of the others.
konsul_version: ""

# Sections and keys of konsul.toml(5), such as {http: {datacenter: eu1}}.
konsul_settings: {}

# Services of the host, each with the members of `service` in Consul's definitions, such as {name: web, port: 80}.
konsul_services: []

# Access control of the cluster: "off", "watch" or "on". Empty: unchanged, which is "on" in a new cluster.
konsul_acl: ""
