"""The connections that the follower shares with a direct read."""

import ssl

from discovery.integrations.syncs.etcd.adapter import EtcdAdapter
from discovery.integrations.syncs.etcd.client import Member
from discovery.integrations.syncs.etcd.convert import Layout


def test_member_is_closed_by_its_last_user(monkeypatch):
    closed, close = [], Member.close
    monkeypatch.setattr(Member, "close", lambda self: closed.append(close(self)))
    adapter = EtcdAdapter(["http://unused"], Layout("/", "default"), ssl.create_default_context, lambda: None)
    follower, reader = adapter._using(member := adapter._connect()), adapter._using(member)
    follower.__enter__()
    with reader:
        follower.__exit__(None, None, None)
        assert not closed
    assert len(closed) == 1
