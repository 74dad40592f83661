# Ordinary resources of Terraform's Vault provider. `second` changes most of them.

terraform {
  required_providers {
    vault = { source = "hashicorp/vault" }
  }
}

variable "second" {
  type = bool
}

variable "jwt_key" {
  type = string
}

locals {
  ttl  = var.second ? 7200 : 3600
  word = var.second ? "two" : "one"
}

# --- policies and tokens ---

resource "vault_policy" "app" {
  name   = "tf-app"
  policy = "path \"tf-kv/data/${local.word}/*\" { capabilities = [\"read\"] }"
}

resource "vault_policy" "ops" {
  name   = "tf-ops"
  policy = "path \"tf-kv/data/{{identity.entity.id}}/*\" { capabilities = [\"read\", \"update\"] }"
}

resource "vault_token_auth_backend_role" "deploy" {
  role_name              = "tf-deploy"
  allowed_policies       = [vault_policy.app.name]
  orphan                 = true
  token_explicit_max_ttl = local.ttl
}

resource "vault_token" "job" {
  policies = [vault_policy.app.name]
  ttl      = "1h"
  metadata = { purpose = local.word }
}

# --- KV ---

resource "vault_mount" "kv" {
  path               = "tf-kv"
  type               = "kv"
  options            = { version = "2" }
  description        = local.word
  listing_visibility = "unauth"
}

resource "vault_kv_secret_backend_v2" "kv" {
  mount        = vault_mount.kv.path
  max_versions = var.second ? 7 : 5
}

resource "vault_kv_secret_v2" "db" {
  mount     = vault_kv_secret_backend_v2.kv.mount
  name      = "app/db"
  data_json = jsonencode({ user = "app", password = local.word })
  custom_metadata {
    max_versions = 3
    data         = { owner = local.word }
  }
}

resource "vault_generic_secret" "api" {
  path      = "${vault_kv_secret_backend_v2.kv.mount}/app/api"
  data_json = jsonencode({ key = local.word })
}

resource "vault_mount" "plain" {
  path    = "tf-plain"
  type    = "kv"
  options = { version = "1" }
}

resource "vault_kv_secret" "plain" {
  path      = "${vault_mount.plain.path}/app"
  data_json = jsonencode({ user = local.word })
}

# --- transit and SSH ---

resource "vault_mount" "transit" {
  path = "tf-transit"
  type = "transit"
}

resource "vault_transit_secret_backend_key" "orders" {
  backend            = vault_mount.transit.path
  name               = "orders"
  deletion_allowed   = true
  auto_rotate_period = 24 * local.ttl
}

resource "vault_transit_secret_backend_key" "signing" {
  backend          = vault_mount.transit.path
  name             = "signing"
  type             = "ed25519"
  deletion_allowed = true
}

resource "vault_mount" "ssh" {
  path = "tf-ssh"
  type = "ssh"
}

resource "vault_ssh_secret_backend_ca" "ssh" {
  backend              = vault_mount.ssh.path
  generate_signing_key = true
  key_type             = "ed25519"
}

resource "vault_ssh_secret_backend_role" "users" {
  backend                 = vault_mount.ssh.path
  name                    = "users"
  key_type                = "ca"
  allow_user_certificates = true
  allowed_users           = local.word
  ttl                     = local.ttl
}

# --- PKI ---

resource "vault_mount" "root" {
  path                  = "tf-root"
  type                  = "pki"
  max_lease_ttl_seconds = 315360000
}

resource "vault_pki_secret_backend_root_cert" "root" {
  backend     = vault_mount.root.path
  type        = "internal"
  common_name = "Root"
  issuer_name = "root"
  key_type    = "ec"
  key_bits    = 256
  ttl         = "87600h"
}

resource "vault_pki_secret_backend_config_urls" "root" {
  backend              = vault_mount.root.path
  issuing_certificates = ["http://127.0.0.1/${local.word}/ca"]
}

resource "vault_pki_secret_backend_crl_config" "root" {
  backend = vault_pki_secret_backend_root_cert.root.backend
  expiry  = var.second ? "48h" : "24h"
}

resource "vault_pki_secret_backend_role" "web" {
  backend          = vault_mount.root.path
  name             = "web"
  allowed_domains  = ["example.com"]
  allow_subdomains = true
  key_type         = "ec"
  key_bits         = 256
  ttl              = local.ttl
}

resource "vault_pki_secret_backend_cert" "web" {
  backend     = vault_mount.root.path
  name        = vault_pki_secret_backend_role.web.name
  issuer_ref  = vault_pki_secret_backend_root_cert.root.issuer_id
  common_name = "${local.word}.example.com"
  revoke      = true
}

resource "vault_mount" "sub" {
  path                  = "tf-sub"
  type                  = "pki"
  max_lease_ttl_seconds = 31536000
}

resource "vault_pki_secret_backend_intermediate_cert_request" "sub" {
  backend     = vault_mount.sub.path
  type        = "internal"
  common_name = "Sub"
  key_type    = "ec"
  key_bits    = 256
}

resource "vault_pki_secret_backend_root_sign_intermediate" "sub" {
  backend     = vault_mount.root.path
  issuer_ref  = vault_pki_secret_backend_root_cert.root.issuer_id
  csr         = vault_pki_secret_backend_intermediate_cert_request.sub.csr
  common_name = "Sub"
  ttl         = "8760h"
}

resource "vault_pki_secret_backend_intermediate_set_signed" "sub" {
  backend     = vault_mount.sub.path
  certificate = vault_pki_secret_backend_root_sign_intermediate.sub.certificate
}

# --- logins ---

resource "vault_auth_backend" "people" {
  type = "userpass"
  path = "tf-people"
  tune {
    max_lease_ttl      = var.second ? "5h" : "10h"
    listing_visibility = "unauth"
  }
}

resource "vault_generic_endpoint" "ann" {
  path                 = "auth/${vault_auth_backend.people.path}/users/ann"
  ignore_absent_fields = true
  data_json            = jsonencode({ password = "a long password", token_policies = [vault_policy.app.name] })
}

resource "vault_auth_backend" "approle" {
  type = "approle"
  path = "tf-approle"
}

resource "vault_approle_auth_backend_role" "ci" {
  backend        = vault_auth_backend.approle.path
  role_name      = "ci"
  token_policies = [vault_policy.app.name]
  token_ttl      = local.ttl
}

resource "vault_approle_auth_backend_role_secret_id" "ci" {
  backend   = vault_auth_backend.approle.path
  role_name = vault_approle_auth_backend_role.ci.role_name
  metadata  = jsonencode({ job = local.word })
}

resource "vault_jwt_auth_backend" "sso" {
  path                   = "tf-sso"
  jwt_validation_pubkeys = [trimspace(var.jwt_key)]
  bound_issuer           = "https://${local.word}.example.com"
  tune {
    default_lease_ttl  = "1h"
    listing_visibility = "unauth"
  }
}

resource "vault_jwt_auth_backend_role" "staff" {
  backend         = vault_jwt_auth_backend.sso.path
  role_name       = "staff"
  role_type       = "jwt"
  user_claim      = "sub"
  groups_claim    = "groups"
  bound_audiences = [local.word]
  token_ttl       = local.ttl
}

resource "vault_auth_backend" "cert" {
  type = "cert"
  path = "tf-cert"
}

resource "vault_cert_auth_backend_role" "web" {
  backend              = vault_auth_backend.cert.path
  name                 = "web"
  certificate          = vault_pki_secret_backend_root_cert.root.certificate
  allowed_common_names = ["${local.word}.example.com"]
  token_policies       = [vault_policy.app.name]
}

# --- identities ---

resource "vault_identity_entity" "ann" {
  name     = "tf-ann"
  policies = [vault_policy.ops.name]
  metadata = { team = local.word }
}

resource "vault_identity_entity_alias" "ann" {
  name           = "ann"
  mount_accessor = vault_auth_backend.people.accessor
  canonical_id   = vault_identity_entity.ann.id
}

resource "vault_identity_group" "team" {
  name              = "tf-team-${local.word}"
  policies          = [vault_policy.app.name]
  member_entity_ids = [vault_identity_entity.ann.id]
}

resource "vault_identity_group" "ops" {
  name     = "/engineering/ops"
  type     = "external"
  policies = [vault_policy.ops.name]
  metadata = { source = local.word }
}

resource "vault_identity_group_alias" "ops" {
  name           = "/engineering/ops"
  mount_accessor = vault_jwt_auth_backend.sso.accessor
  canonical_id   = vault_identity_group.ops.id
}
