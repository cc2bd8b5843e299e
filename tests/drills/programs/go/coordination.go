package main

import (
	"slices"
	"time"

	"github.com/hashicorp/consul/api"
)

func keys() {
	kv, prefix := client.KV(), node+"/keys/"
	must(kv.Put(&api.KVPair{Key: prefix + "a", Value: []byte{0, 255}, Flags: 42}, nil))
	must(kv.Put(&api.KVPair{Key: prefix + "dir/b c"}, nil))
	pair := result(kv.Get(prefix+"a", nil))
	equal([]any{pair.Value, pair.Flags}, []any{[]byte{0, 255}, uint64(42)})
	equal(result(kv.Keys(prefix, "/", nil)), []string{prefix + "a", prefix + "dir/"})
	equal(len(result(kv.List(prefix, &api.QueryOptions{RequireConsistent: true}))), 2)
	pair.Value = []byte("new")
	equal(result(kv.CAS(pair, nil)), true)
	equal(result(kv.CAS(pair, nil)), false)
	equal(result(kv.DeleteCAS(pair, nil)), false)
	equal(string(result(kv.Get(pair.Key, &api.QueryOptions{WaitIndex: pair.ModifyIndex})).Value), "new")
	must(kv.DeleteTree(prefix, nil))
	equal(result(kv.Get(pair.Key, nil)), nil)
}

func transaction() {
	prefix := node + "/txn/"
	commit := func(operations ...*api.KVTxnOp) (bool, *api.TxnResponse) {
		var all api.TxnOps
		for _, operation := range operations {
			all = append(all, &api.TxnOp{KV: operation})
		}
		committed, response, _, err := client.Txn().Txn(all, nil)
		return must(committed, err), response
	}
	set := func(key string) *api.KVTxnOp {
		return &api.KVTxnOp{Verb: api.KVSet, Key: prefix + key, Value: []byte(key)}
	}
	committed, response := commit(set("a"), &api.KVTxnOp{Verb: api.KVGet, Key: prefix + "a"})
	equal([]any{committed, string(response.Results[1].KV.Value)}, []any{true, "a"})
	committed, response = commit(set("b"), &api.KVTxnOp{Verb: api.KVCheckNotExists, Key: prefix + "a"})
	equal([]any{committed, response.Errors[0].OpIndex}, []any{false, 1})
	equal(result(client.KV().Keys(prefix, "", nil)), []string{prefix + "a"})
	commit(&api.KVTxnOp{Verb: api.KVDeleteTree, Key: prefix}, set("c"))
	equal(result(client.KV().Keys(prefix, "", nil)), []string{prefix + "c"})
}

func session() {
	sessions, key := client.Session(), node+"/session"
	id := result(sessions.Create(&api.SessionEntry{Name: "worker", TTL: "30s", Behavior: api.SessionBehaviorDelete}, nil))
	entry := result(sessions.Info(id, nil))
	equal([]string{entry.Name, entry.Node, entry.TTL}, []string{"worker", node, "30s"})
	equal(entry.NodeChecks, []string{"serfHealth"})
	equal(result(sessions.Renew(id, nil)).ID, id)
	isOurs := func(entry *api.SessionEntry) bool { return entry.ID == id }
	equal(slices.ContainsFunc(result(sessions.Node(node, nil)), isOurs), true)
	equal(slices.ContainsFunc(result(sessions.List(nil)), isOurs), true)

	other := result(sessions.CreateNoChecks(nil, nil))
	equal(result(client.KV().Acquire(&api.KVPair{Key: key, Session: id}, nil)), true)
	equal(result(client.KV().Acquire(&api.KVPair{Key: key, Session: other}, nil)), false)
	must(sessions.Destroy(id, nil))
	must(sessions.Destroy(other, nil))
	equal(result(client.KV().Get(key, nil)), nil)
	equal(result(sessions.Renew(id, nil)), nil)
}

func lock() {
	options := func() *api.LockOptions {
		return &api.LockOptions{Key: node + "/lock", LockTryOnce: true, LockWaitTime: time.Second}
	}
	first, second := must(client.LockKey(node+"/lock")), must(client.LockOpts(options()))
	lost := must(first.Lock(nil))
	equal(must(second.Lock(nil)), nil)
	check(first.Unlock())
	<-lost
	eventually(func() bool { return must(second.Lock(nil)) != nil }, true)
	check(second.Unlock())
	check(second.Destroy())
}

func semaphore() {
	contender := func() *api.Semaphore {
		return must(client.SemaphoreOpts(&api.SemaphoreOptions{
			Prefix: node + "/semaphore", Limit: 2, SemaphoreTryOnce: true, SemaphoreWaitTime: time.Second,
		}))
	}
	first, second, third := contender(), contender(), contender()
	eventually(func() bool { return must(first.Acquire(nil)) != nil }, true)
	eventually(func() bool { return must(second.Acquire(nil)) != nil }, true)
	equal(must(third.Acquire(nil)), nil)
	check(first.Release())
	eventually(func() bool { return must(third.Acquire(nil)) != nil }, true)
	check(second.Release())
	check(third.Release())
}

func event() {
	events, name := client.Event(), node+"-deploy"
	result(events.Fire(&api.UserEvent{Name: name, NodeFilter: "^elsewhere$"}, nil))
	id := result(events.Fire(&api.UserEvent{Name: name, Payload: []byte("v2"), NodeFilter: "^" + node + "$"}, nil))
	eventually(func() (received []string) {
		for _, event := range result(events.List(name, nil)) {
			received = append(received, event.ID, string(event.Payload))
		}
		return received
	}, []string{id, "v2"})
}

func status() {
	peers := must(client.Status().Peers())
	equal(len(peers), 3)
	equal(slices.Contains(peers, must(client.Status().Leader())), true)
	equal(must(client.Coordinate().Datacenters())[0].Datacenter, "dc1")
}

func operator() {
	var voters, leaders []string
	for _, server := range must(client.Operator().RaftGetConfiguration(nil)).Servers {
		if server.Voter {
			voters = append(voters, server.Node)
		}
		if server.Leader {
			leaders = append(leaders, server.Address)
		}
	}
	slices.Sort(voters)
	equal(voters, []string{"n1", "n2", "n3"})
	equal(leaders, []string{must(client.Status().Leader())})
	eventually(func() []any {
		health, err := client.Operator().AutopilotServerHealth(nil)
		if err != nil {
			return []any{err}
		}
		return []any{health.Healthy, health.FailureTolerance, len(health.Servers)}
	}, []any{true, 1, 3})
}
