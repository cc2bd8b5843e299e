// A benchmark client that calls etcd through etcd's own gRPC client, and discovery through net/http.
// go_client.py runs it. It is built in the module requirements/etcd.
//
//	bench-client grpc|http load      read a Plan, run it at full speed and print its Figures
//	bench-client grpc|http session   start each Order as soon as it is read, and print each Reply
package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"
)

var ctx = context.Background()

// Call is an HTTP request, or a request to etcd whose Path is a key and whose Body is a value.
type Call struct {
	Method, Path string
	Body         []byte
	Lease, TTL   int64
}

// Client is a client of one member, with its own connection.
type Client interface {
	// Connect returns when the member has responded to a first request.
	Connect() error
	Do(call Call) error
	// Watch reports an empty event when the stream is open, and then each event until the stream fails.
	Watch(call Call, report func(event string)) error
}

type httpClient struct {
	url       string
	transport http.Transport
}

func (c *httpClient) open(call Call) (io.ReadCloser, error) {
	request, err := http.NewRequest(call.Method, c.url+call.Path, bytes.NewReader(call.Body))
	if err != nil {
		return nil, err
	}
	response, err := c.transport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode >= 300 {
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body)
		return nil, fmt.Errorf("%s %s: %s: %s", call.Method, call.Path, response.Status, text)
	}
	return response.Body, nil
}

func (c *httpClient) Connect() error {
	return c.Do(Call{Method: "GET", Path: "/healthz"})
}

func (c *httpClient) Do(call Call) error {
	body, err := c.open(call)
	if err != nil {
		return err
	}
	defer body.Close()
	_, err = io.Copy(io.Discard, body)
	return err
}

func (c *httpClient) Watch(call Call, report func(string)) error {
	body, err := c.open(call)
	if err != nil {
		return err
	}
	defer body.Close()
	report("")
	lines := bufio.NewReader(body)
	for {
		line, err := lines.ReadString('\n')
		if err != nil {
			return err
		}
		report(line)
	}
}

// etcdClient uses the generated stub for leases. The library would choose their IDs, and the time of each renewal.
type etcdClient struct {
	etcd      *clientv3.Client
	leases    pb.LeaseClient
	keepAlive pb.Lease_LeaseKeepAliveClient
}

func (c *etcdClient) Connect() error {
	_, err := c.etcd.Get(ctx, "absent", clientv3.WithSerializable())
	return err
}

func (c *etcdClient) Do(call Call) (err error) {
	switch call.Method {
	case "grant":
		_, err = c.leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: call.Lease, TTL: call.TTL})
	case "put":
		_, err = c.etcd.Put(ctx, call.Path, string(call.Body), clientv3.WithLease(clientv3.LeaseID(call.Lease)))
	case "keep-alive":
		err = c.renew(call.Lease)
	case "range":
		err = c.list(call.Path, clientv3.WithPrefix())
	case "serializable range":
		err = c.list(call.Path, clientv3.WithPrefix(), clientv3.WithSerializable())
	case "require leadership":
		err = c.requireLeadership()
	default:
		err = fmt.Errorf("unknown method %q", call.Method)
	}
	return err
}

// renew sends one renewal on the client's stream, which stays open, and waits for the response.
func (c *etcdClient) renew(lease int64) (err error) {
	if c.keepAlive == nil {
		if c.keepAlive, err = c.leases.LeaseKeepAlive(ctx); err != nil {
			return err
		}
	}
	if err = c.keepAlive.Send(&pb.LeaseKeepAliveRequest{ID: lease}); err != nil {
		return err
	}
	response, err := c.keepAlive.Recv()
	if err == nil && response.TTL <= 0 {
		return fmt.Errorf("lease %d does not exist", lease)
	}
	return err
}

func (c *etcdClient) list(prefix string, options ...clientv3.OpOption) error {
	response, err := c.etcd.Get(ctx, prefix, options...)
	if err == nil && len(response.Kvs) == 0 {
		return fmt.Errorf("no key starts with %q", prefix)
	}
	return err
}

func (c *etcdClient) requireLeadership() error {
	status, err := pb.NewMaintenanceClient(c.etcd.ActiveConnection()).Status(ctx, &pb.StatusRequest{})
	if err == nil && status.Leader != status.Header.MemberId {
		return errors.New("the member is not the leader")
	}
	return err
}

func (c *etcdClient) Watch(call Call, report func(string)) error {
	for response := range c.etcd.Watch(ctx, call.Path, clientv3.WithPrefix(), clientv3.WithCreatedNotify()) {
		if response.Created {
			report("")
		}
		for _, event := range response.Events {
			report(fmt.Sprintf("%q", event.Kv.Key))
		}
	}
	return errors.New("the watch ended")
}

func connect(protocol string, port int) Client {
	url := fmt.Sprintf("http://127.0.0.1:%d", port)
	var client Client = &httpClient{url: url, transport: http.Transport{DisableCompression: true}}
	if protocol == "grpc" {
		etcd, err := clientv3.New(clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()})
		check(err)
		client = &etcdClient{etcd: etcd, leases: pb.NewLeaseClient(etcd.ActiveConnection())}
	}
	check(client.Connect())
	return client
}

// Plan is one round of load. Each client takes the next operation, and makes its calls one after the other.
type Plan struct {
	Port, Clients int
	Operations    [][]Call
	Seconds       float64 // the longest duration of the round
	Once          bool    // end the round after the last operation, instead of starting again with the first
}

// Figures is the result of a Plan.
type Figures struct {
	Operations int     `json:"requests"`
	Seconds    float64 `json:"seconds"`
	P50        float64 `json:"p50_ms"`
	P99        float64 `json:"p99_ms"`
}

func load(protocol string) {
	var plan Plan
	check(json.NewDecoder(os.Stdin).Decode(&plan))
	clients := make([]Client, plan.Clients)
	for index := range clients {
		clients[index] = connect(protocol, plan.Port)
	}
	var taken atomic.Int64
	var group sync.WaitGroup
	latencies := make([][]float64, len(clients))
	started := time.Now()
	for index, client := range clients {
		group.Go(func() {
			for time.Since(started).Seconds() < plan.Seconds {
				number := int(taken.Add(1) - 1)
				if plan.Once && number >= len(plan.Operations) {
					return
				}
				sent := time.Now()
				for _, call := range plan.Operations[number%len(plan.Operations)] {
					check(client.Do(call))
				}
				latencies[index] = append(latencies[index], 1000*time.Since(sent).Seconds())
			}
		})
	}
	group.Wait()
	seconds := time.Since(started).Seconds()
	all := slices.Concat(latencies...)
	slices.Sort(all)
	check(json.NewEncoder(os.Stdout).Encode(Figures{len(all), seconds, all[len(all)/2], all[len(all)*99/100]}))
}

// Order is a call to one member.
type Order struct {
	Port  int
	Call  Call
	Watch bool
}

// Reply is the outcome of an Order, or one event of a watch.
type Reply struct {
	Sent     float64 `json:"sent"`
	Received float64 `json:"received"`
	Event    string  `json:"event"`
	Error    string  `json:"error"`
}

func session(protocol string) {
	clients := map[int]Client{}
	orders := json.NewDecoder(os.Stdin)
	for orders.More() {
		var order Order
		check(orders.Decode(&order))
		if clients[order.Port] == nil {
			clients[order.Port] = connect(protocol, order.Port)
		}
		go execute(clients[order.Port], order)
	}
}

func execute(client Client, order Order) {
	sent := monotonic()
	reply := func(event string, err error) {
		result := Reply{Sent: sent, Received: monotonic(), Event: event}
		if err != nil {
			result.Error = err.Error()
		}
		check(json.NewEncoder(os.Stdout).Encode(result)) // one write, so concurrent replies do not mix
	}
	if order.Watch {
		reply("", client.Watch(order.Call, func(event string) { reply(event, nil) }))
	} else {
		reply("", client.Do(order.Call))
	}
}

// monotonic returns the same seconds as Python's time.monotonic.
func monotonic() float64 {
	var now unix.Timespec
	check(unix.ClockGettime(unix.CLOCK_MONOTONIC, &now))
	return float64(now.Nano()) / 1e9
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	modes := map[string]func(string){"load": load, "session": session}
	if len(os.Args) != 3 || modes[os.Args[2]] == nil {
		log.Fatal("usage: bench-client grpc|http load|session")
	}
	debug.SetGCPercent(400) // leave more CPU time to the servers
	modes[os.Args[2]](os.Args[1])
}
