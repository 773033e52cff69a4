# The group of the inventory with the servers, usually three or five hosts. All other hosts of the play become agents.
konsul_group: konsul_servers

# URL of the folder with the releases, or of a copy of it. Empty: the hosts already have a source of the package.
konsul_repository: ""

# Version of the package, such as "0.3.0". Empty: the newest one on new hosts, and no upgrade of the others.
konsul_version: ""

# Sections and keys of konsul.toml(5), such as {http: {datacenter: eu1}}.
konsul_settings: {}

# Further ones that only servers get, such as {https: {listen: ["0.0.0.0:8501"]}}.
konsul_server_settings: {}

# What `konsulctl settings set` stores in the cluster, such as {backup.to: "s3://backups/konsul"}. null unsets a name.
konsul_cluster_settings: {}

# The applications that an agent is granted, such as [web, worker]. All others are withdrawn. null: the grants stay as they are.
konsul_apps: null

# Calls of `konsulctl unit`, each with name, form and its options, such as {name: web, form: service, port: 80}.
konsul_units: []

# Whether systemd-resolved asks Konsul for the names below .consul.
konsul_resolved: false

# Services of the host, each with the members of `service` in Consul's definitions, such as {name: web, port: 80}.
konsul_services: []

# Access control of the cluster: "off", "watch" or "on". Empty: unchanged, which is "on" in a new cluster.
konsul_acl: ""
