"""``discovery sync``: the group of the sync commands."""

from __future__ import annotations

import click

from discovery.cli.common.command import Group
from discovery.cli.sync import cluster, consul, consul_tokens, etcd, kubernetes, manage, zookeeper

COMMANDS = (
    cluster.cluster,
    kubernetes.kubernetes,
    consul.consul,
    consul.handover,
    consul_tokens.consul_tokens,
    etcd.etcd,
    zookeeper.zookeeper,
    manage.status,
    manage.remove,
)  # fmt: skip


@click.group(cls=Group, commands=COMMANDS)
def sync() -> None:
    """Mirror services from another cluster or registry."""
