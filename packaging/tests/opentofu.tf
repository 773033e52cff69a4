# What an operator manages as code. opentofu.bats applies it.

terraform {
  required_providers {
    consul = { source = "registry.terraform.io/hashicorp/consul" }
  }
}

variable "is_changed" {
  description = "The second version changes almost every object. It also uses what Consul 1.8.7 lacks."
  type        = bool
  default     = false
}

variable "expiry" {
  description = "A time within the next day, with an offset from UTC."
  type        = string
}

locals {
  teams = 60
  color = var.is_changed ? "green" : "blue"
  port  = var.is_changed ? 8081 : 8080
}

resource "consul_keys" "app" {
  key {
    path   = "app/color"
    value  = local.color
    flags  = 42
    delete = true
  }
}

resource "consul_key_prefix" "shop" {
  path_prefix = "shop/"
  subkeys = {
    "empty"               = ""
    "limits.json"         = jsonencode({ port = local.port })
    "${local.color}/näme" = "two\nlines"
  }
}

resource "consul_node" "external" {
  name    = "external"
  address = "127.0.0.9"
  meta    = { external-node = "true" }
}

resource "consul_service" "db" {
  name = "db"
  node = consul_node.external.name
  port = local.port
  tags = [local.color, "primary"]
  meta = { version = "15" }

  # Consul 1.8.7 refuses the checks of this provider.
  dynamic "check" {
    for_each = var.is_changed ? ["db"] : []
    content {
      check_id = "service:${check.value}"
      name     = "accepts connections"
      status   = "passing"
      tcp      = "127.0.0.9:${local.port}"
      interval = "10s"
      timeout  = "1s"
    }
  }
}

resource "consul_agent_service" "web" {
  name    = "web"
  address = "127.0.0.1"
  port    = local.port
  tags    = [local.color]
}

resource "consul_prepared_query" "db" {
  name         = "primary-db"
  service      = consul_service.db.name
  tags         = [local.color]
  only_passing = true

  dns {
    ttl = "10s"
  }
}

# OpenTofu writes ten objects at a time, so changes of policies meet each other and those of tokens.
resource "consul_acl_policy" "team" {
  count = local.teams
  name  = "team-${count.index}"
  rules = <<-END
    key_prefix "${local.color}/${count.index}/" { policy = "write" }
  END
}

resource "consul_acl_token" "team" {
  count       = local.teams
  description = "team ${count.index}, ${local.color}"
  policies    = [consul_acl_policy.team[count.index].name]
}

resource "consul_acl_role" "deploy" {
  count    = 3
  name     = "deploy-${count.index}"
  policies = [consul_acl_policy.team[var.is_changed ? count.index + 1 : count.index].id]

  service_identities {
    service_name = local.color
  }
}

# The provider replaces a token whose expiry has another text than it has written.
resource "consul_acl_token" "expiring" {
  description     = "expiring"
  roles           = [consul_acl_role.deploy[0].name]
  policies        = var.is_changed ? ["builtin/global-read-only"] : []
  expiration_time = var.expiry
}

resource "consul_acl_auth_method" "jobs" {
  name           = "jobs"
  type           = "jwt"
  token_locality = "local"
  max_token_ttl  = var.is_changed ? "72h0m0s" : "1h0m0s"
  config_json    = jsonencode({ JWTValidationPubKeys = [file("issuer.pem")], ClaimMappings = { sub = "name" } })
}

resource "consul_acl_binding_rule" "jobs" {
  auth_method = consul_acl_auth_method.jobs.name
  selector    = "value.name == ${local.color}"
  bind_type   = "role"
  bind_name   = consul_acl_role.deploy[0].name
}
