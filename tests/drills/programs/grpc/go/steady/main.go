// A replica and its callers for harness.containers.callers, which describes the callers' output.
//
//	steady serve                             answers HTTP, UDP and gRPC with $IDENTITY
//	steady http|udp|grpc CALLER HOST:PORT    calls five times a second, and reports as CALLER
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

const (
	interval = 200 * time.Millisecond
	timeout  = 2 * time.Second
)

// A call returns the identity of the replica that has answered.
type call func(context.Context) (string, error)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func pause(variable string) {
	if duration := os.Getenv(variable); duration != "" {
		time.Sleep(must(time.ParseDuration(duration)))
	}
}

// serve listens after $STARTUP, and runs until SIGTERM. It then keeps serving for $LINGER, stops listening, and finishes its requests.
func serve(identity string) {
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, syscall.SIGTERM)
	pause("STARTUP")

	web := http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintln(w, identity)
	})}
	rpc := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if err := stream.RecvMsg(&wrapperspb.StringValue{}); err != nil {
			return err
		}
		return stream.SendMsg(wrapperspb.String(identity))
	}))
	go answerUDP(must(net.ListenPacket("udp", ":80")), identity)
	go rpc.Serve(must(net.Listen("tcp", ":9000")))
	go web.Serve(must(net.Listen("tcp", ":80")))

	<-stop
	pause("LINGER")
	web.Shutdown(context.Background())
	rpc.GracefulStop()
}

// answerUDP sends the identity, and on a second line the request's first word, which numbers the call.
func answerUDP(socket net.PacketConn, identity string) {
	request := make([]byte, 64)
	for {
		if size, client, err := socket.ReadFrom(request); err == nil {
			number, _, _ := strings.Cut(string(request[:size]), " ")
			socket.WriteTo([]byte(identity+"\n"+number), client)
		}
	}
}

// httpCall opens a connection for each call, as the many clients of a proxy do.
func httpCall(target string) call {
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	return func(ctx context.Context) (string, error) {
		response, err := client.Do(must(http.NewRequestWithContext(ctx, "GET", "http://"+target, nil)))
		if err != nil {
			return "", err
		}
		defer response.Body.Close()
		if response.StatusCode != http.StatusOK {
			return "", errors.New(response.Status)
		}
		body, err := io.ReadAll(response.Body)
		return strings.TrimSpace(string(body)), err
	}
}

// udpCall resolves the name once, and keeps one connected socket.
func udpCall(target string) call {
	socket := must(net.Dial("udp", target))
	var waiting sync.Map
	go func() {
		buffer := make([]byte, 256)
		for {
			size, _ := socket.Read(buffer) // after an ICMP error, the call times out
			identity, number, _ := strings.Cut(string(buffer[:size]), "\n")
			if answer, found := waiting.LoadAndDelete(number); found {
				answer.(chan string) <- identity
			}
		}
	}()
	return func(ctx context.Context) (string, error) {
		number := fmt.Sprint(time.Now().UnixNano())
		answer := make(chan string, 1)
		waiting.Store(number, answer)
		defer waiting.Delete(number)
		if _, err := socket.Write([]byte(number)); err != nil {
			return "", err
		}
		select {
		case identity := <-answer:
			return identity, nil
		case <-ctx.Done():
			return "", ctx.Err()
		}
	}
}

// grpcCall keeps one channel, with the default resolver and balancer, and without keepalives.
func grpcCall(target string) call {
	channel := must(grpc.NewClient(target, grpc.WithTransportCredentials(insecure.NewCredentials())))
	return func(ctx context.Context) (string, error) {
		var reply wrapperspb.StringValue
		err := channel.Invoke(ctx, "/example.Web/Who", &wrapperspb.StringValue{}, &reply)
		return reply.Value, err
	}
}

func result(once call) string {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	identity, err := once(ctx)
	if err != nil {
		return "error: " + err.Error()
	}
	return identity
}

func main() {
	if os.Args[1] == "serve" {
		serve(os.Getenv("IDENTITY"))
		return
	}
	protocols := map[string]func(string) call{"http": httpCall, "udp": udpCall, "grpc": grpcCall}
	caller := os.Args[2]
	once := protocols[os.Args[1]](os.Args[3])
	if first := result(once); first != os.Getenv("FIRST") {
		log.Fatalf("%s began with %s", caller, first)
	}
	for due := time.Now(); ; due = due.Add(interval) {
		time.Sleep(time.Until(due))
		go func() { fmt.Println(caller, due.UnixMilli(), result(once)) }()
	}
}
