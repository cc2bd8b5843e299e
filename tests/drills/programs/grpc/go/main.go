// A gRPC client for harness.cluster.grpc_clients, which describes its input and output.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/credentials/xds"
	"google.golang.org/grpc/status"
	_ "google.golang.org/grpc/xds"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

var channels = map[string]*grpc.ClientConn{}

func channelCredentials() credentials.TransportCredentials {
	if os.Getenv("DISCOVERY_MESH_DIR") == "" {
		return insecure.NewCredentials()
	}
	result, err := xds.NewClientCredentials(xds.ClientOptions{FallbackCreds: credentials.NewTLS(nil)})
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func call(word string) string {
	target, wait := strings.CutPrefix(word, "wait:")
	if channels[target] == nil {
		channel, err := grpc.NewClient(target, grpc.WithTransportCredentials(channelCredentials()), grpc.WithNoProxy())
		if err != nil {
			log.Fatal(err)
		}
		channels[target] = channel
	}
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	var reply wrapperspb.StringValue
	if err := channels[target].Invoke(ctx, "/example.Web/Who", &wrapperspb.StringValue{}, &reply, grpc.WaitForReady(wait)); err != nil {
		log.Println(target, err)
		return fmt.Sprint(uint32(status.Code(err)))
	}
	return reply.Value
}

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var results []string
		for _, word := range strings.Fields(lines.Text()) {
			results = append(results, call(word))
		}
		fmt.Println(strings.Join(results, " "))
	}
}
