"""Terraform's Consul provider on a secured cluster, at a node and at an edge."""

import os
import subprocess
from pathlib import Path

import pytest

from harness.cluster.installations import Host
from harness.cluster.requirements import CLIENTS, require, require_client
from harness.waiting import eventually

pytestmark = pytest.mark.long

PROVIDERS = CLIENTS / "conda-slow/plugins"
RULES = ("read", "register:default", "register:key:consul/kv/*")
MODULE = """
variable "port" { type = number }

resource "consul_keys" "app" {
  key {
    path   = "app/port"
    value  = var.port
    delete = true
  }
}

resource "consul_key_prefix" "config" {
  path_prefix = "config/"
  subkeys     = { "db/host" = "db.internal", "db/port" = var.port }
}

resource "consul_node" "db" {
  name    = "db-host"
  address = "10.0.0.9"
  meta    = { external-node = "true" }
}

resource "consul_service" "db" {
  name = "db"
  node = consul_node.db.name
  port = var.port
  tags = ["primary"]
  meta = { version = "16" }

  check {
    check_id = "service:db"
    name     = "db"
    status   = "passing"
    tcp      = "10.0.0.9:${var.port}"
    interval = "5s"
    timeout  = "1s"
  }
}

resource "consul_prepared_query" "db" {
  name         = "primary-db"
  service      = consul_service.db.name
  tags         = ["primary"]
  only_passing = true

  failover { datacenters = ["dc${var.port}"] }
  dns { ttl = "3s" }
}
"""


def test_provider_applies_plans_cleanly_and_destroys(agent: Host, node: Host, tmp_path: Path) -> None:
    program = require_client("terraform")
    require(
        (PROVIDERS / "registry.terraform.io/hashicorp/consul").exists(), "the Consul provider: make .clients/bin/nomad"
    )
    (tmp_path / "main.tf").write_text(MODULE)
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(tmp_path),
        "CHECKPOINT_DISABLE": "1",
        "CONSUL_HTTP_ADDR": agent.url,
        "CONSUL_CACERT": str(node.home / "ca.pem"),
        "CONSUL_HTTP_TOKEN": node.create_token(f"terraform-{agent.id}", *RULES),
    }

    def terraform(*arguments: str) -> None:
        command = [program, *arguments, "-no-color", "-input=false"]
        result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stdout + result.stderr

    def expect_port(port: int) -> None:
        assert agent.request("GET", "/v1/kv/app/port?raw").json() == port
        assert agent.request("GET", "/v1/kv/config/db/port?raw").json() == port
        record = f"1 1 {port} 0a000009.addr.dc1.consul."
        eventually(lambda: agent.query("primary-db.query.consul.", "SRV").addresses == [record])

    terraform("init", f"-plugin-dir={PROVIDERS}")  # with this option, Terraform asks no registry
    for port in (5432, 5433):
        terraform("apply", "-auto-approve", f"-var=port={port}")
        expect_port(port)
        terraform("plan", "-detailed-exitcode", f"-var=port={port}")
    terraform("destroy", "-auto-approve", "-var=port=5433")
    assert agent.request("GET", "/v1/kv/?keys").json() == []
    assert agent.request("GET", "/v1/catalog/node/db-host").json() is None
    assert agent.request("GET", "/v1/catalog/service/db").json() == []
    assert agent.request("GET", "/v1/query").json() == []
