package main

import (
	"net"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/hashicorp/consul/api"
)

func instances(name string, passing bool) []*api.ServiceEntry {
	return result(client.Health().Service(name, "", passing, nil))
}

// health returns a function that reads the aggregated status of a service's only instance.
func health(name string) func() string {
	return func() string {
		if entries := instances(name, false); len(entries) == 1 {
			return entries[0].Checks.AggregatedStatus()
		}
		return "absent"
	}
}

// register adds a service to the agent, and returns a function that removes it.
func register(service *api.AgentServiceRegistration) func() {
	if err := client.Agent().ServiceRegister(service); err != nil {
		fail("%v", err)
	}
	return func() { client.Agent().ServiceDeregister(service.Name) }
}

func agent() {
	agent, name := client.Agent(), node+"-agent"
	equal(must(agent.NodeName()), node)
	equal(must(agent.Self())["Member"]["Addr"], any(address))
	members := map[string]string{}
	for _, member := range must(agent.Members(false)) {
		members[member.Name] = member.Addr
	}
	equal(len(members), 5)
	equal(members[node], address)
	must(agent.Metrics())

	meta, weights := map[string]string{"version": "2"}, api.AgentWeights{Passing: 5, Warning: 2}
	defer register(&api.AgentServiceRegistration{
		Name: name, Port: 80, Tags: []string{"a", "b"}, Meta: meta, Weights: &weights,
	})()
	service := result(agent.Service(name, nil))
	equal([]any{service.Address, service.Port, service.Meta, service.Weights}, []any{"", 80, meta, weights})
	equal(len(must(agent.ServicesWithFilter(`Meta.version == "2"`))), 1)
	eventually(health(name), api.HealthPassing)
	entry := instances(name, true)[0]
	equal([]string{entry.Node.Node, entry.Node.Address, entry.Node.Datacenter}, []string{node, address, "dc1"})
	equal(len(result(client.Health().ServiceMultipleTags(name, []string{"a", "b"}, true, nil))), 1)
	equal(len(result(client.Health().Service(name, "c", true, nil))), 0)
	equal(len(result(client.Health().Service(name, "", true, &api.QueryOptions{UseCache: true}))), 1)
	equal(len(result(client.Health().Connect(name, "", true, nil))), 0)
	equal(result(client.Catalog().Node(node, nil)).Services[name].Port, 80)

	check(agent.EnableServiceMaintenance(name, "upgrade"))
	eventually(health(name), api.HealthMaint)
	check(agent.DisableServiceMaintenance(name))
	eventually(health(name), api.HealthPassing)
	check(agent.ServiceDeregister(name))
	eventually(health(name), "absent")
}

func ttlCheck() {
	agent, name := client.Agent(), node+"-ttl"
	defer register(&api.AgentServiceRegistration{
		Name: name, Check: &api.AgentServiceCheck{TTL: "5m", DeregisterCriticalServiceAfter: "10m"},
	})()
	eventually(health(name), api.HealthCritical)
	for _, status := range []string{api.HealthPassing, api.HealthWarning, api.HealthCritical} {
		check(agent.UpdateTTL("service:"+name, "is "+status, status))
		equal(must(agent.Checks())["service:"+name].Output, "is "+status)
		aggregated, _, err := agent.AgentHealthServiceByID(name)
		equal(must(aggregated, err), status)
		eventually(health(name), status)
	}
	equal(result(client.Health().Checks(name, nil))[0].Node, node)
	filter := &api.QueryOptions{Filter: `ServiceName == "` + name + `"`}
	equal(len(result(client.Health().State(api.HealthCritical, filter))), 1)
	equal(len(result(client.Health().Node(node, filter))), 1)

	check(agent.CheckDeregister("service:" + name))
	eventually(health(name), api.HealthPassing)
	check(agent.CheckRegister(&api.AgentCheckRegistration{
		Name: name + "-extra", ServiceID: name, AgentServiceCheck: api.AgentServiceCheck{TTL: "5m"},
	}))
	eventually(health(name), api.HealthCritical)
}

func activeChecks() {
	var code atomic.Int32
	code.Store(http.StatusOK)
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go http.Serve(listener, http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		if request.Method == "POST" && request.Header.Get("X-Probe") == "yes" {
			response.WriteHeader(int(code.Load()))
		} else {
			response.WriteHeader(http.StatusBadRequest)
		}
	}))
	target, header := listener.Addr().String(), map[string][]string{"X-Probe": {"yes"}}
	checks := map[string]*api.AgentServiceCheck{
		node + "-http":  {HTTP: "http://" + target, Method: "POST", Header: header, Interval: "1s"},
		node + "-tcp":   {TCP: target, Interval: "1s"},
		node + "-alias": {AliasService: node + "-http"},
	}
	for _, name := range []string{node + "-http", node + "-tcp", node + "-alias"} {
		defer register(&api.AgentServiceRegistration{Name: name, Check: checks[name]})()
	}
	for name := range checks {
		eventually(health(name), api.HealthPassing)
	}
	code.Store(http.StatusTooManyRequests)
	eventually(health(node+"-http"), api.HealthWarning)
	code.Store(http.StatusInternalServerError)
	check(listener.Close())
	for name := range checks {
		eventually(health(name), api.HealthCritical)
	}
}

func catalog() {
	catalog, name := client.Catalog(), node+"-external"
	equal(must(catalog.Datacenters()), []string{"dc1"})
	must(catalog.Register(&api.CatalogRegistration{
		Node: name, Address: "db.example.test", NodeMeta: map[string]string{"owner": node},
		Service: &api.AgentService{Service: name, Port: 5432, Tags: []string{"primary"}},
		Check:   &api.AgentCheck{CheckID: "up", Name: "up", Status: api.HealthPassing, ServiceID: name},
	}, nil))
	eventually(health(name), api.HealthPassing)
	entry := result(catalog.Service(name, "primary", nil))[0]
	equal([]any{entry.Node, entry.Address, entry.ServicePort}, []any{name, "db.example.test", 5432})
	equal(result(catalog.Services(nil))[name], []string{"primary"})
	equal(len(result(catalog.Nodes(&api.QueryOptions{NodeMeta: map[string]string{"owner": node}}))), 1)
	equal(len(result(catalog.NodeServiceList(name, nil)).Services), 1)
	must(catalog.Deregister(&api.CatalogDeregistration{Node: name}, nil))
	equal(result(catalog.Node(name, nil)), nil)
}

func blockingHealth() {
	name := node + "-blocking"
	entries, meta, err := client.Health().Service(name, "", true, nil)
	equal(len(must(entries, err)), 0)
	registered := make(chan error)
	go func() { registered <- client.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: name}) }()
	for len(entries) == 0 {
		options := &api.QueryOptions{WaitIndex: meta.LastIndex, WaitTime: 30 * time.Second}
		entries, meta, err = client.Health().Service(name, "", true, options)
		check(err)
		equal(meta.LastIndex > options.WaitIndex, true)
	}
	check(<-registered)
	check(client.Agent().ServiceDeregister(name))
}

func preparedQuery() {
	queries, name := client.PreparedQuery(), node+"-query"
	defer register(&api.AgentServiceRegistration{Name: name, Tags: []string{"v1"}})()
	eventually(health(name), api.HealthPassing)
	definition := &api.PreparedQueryDefinition{Name: name, Service: api.ServiceQuery{Service: name, OnlyPassing: true}}
	definition.ID = result(queries.Create(definition, nil))
	equal(result(queries.Get(definition.ID, nil))[0].Name, name)
	equal(result(queries.Execute(name, nil)).Nodes[0].Node.Node, node)
	definition.Service.Tags = []string{"!v1"}
	must(queries.Update(definition, nil))
	equal(len(result(queries.Execute(definition.ID, nil)).Nodes), 0)
	must(queries.Delete(definition.ID, nil))

	template := result(queries.Create(&api.PreparedQueryDefinition{
		Name:     node + "-any-",
		Template: api.QueryTemplate{Type: "name_prefix_match"},
		Service:  api.ServiceQuery{Service: "${name.suffix}"},
	}, nil))
	equal(len(result(queries.Execute(node+"-any-"+name, nil)).Nodes), 1)
	must(queries.Delete(template, nil))
}
