// Look up names as Go programs do, and print one line of JSON for each.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"time"
)

type result struct {
	Name    string   `json:"name"`
	Records []string `json:"records"`
	Error   string   `json:"error"`
	Seconds float64  `json:"seconds"`
}

func lookup(name string) ([]string, error) {
	if !strings.HasPrefix(name, "srv:") {
		return net.DefaultResolver.LookupHost(context.Background(), name)
	}
	_, answers, err := net.DefaultResolver.LookupSRV(context.Background(), "", "", name[4:])
	records := []string{}
	for _, srv := range answers {
		records = append(records, fmt.Sprintf("%s:%d", strings.TrimSuffix(srv.Target, "."), srv.Port))
	}
	return records, err
}

func main() {
	for _, name := range os.Args[1:] {
		start := time.Now()
		records, err := lookup(name)
		line := result{Name: name, Records: records, Seconds: time.Since(start).Seconds()}
		if dnsError, ok := errors.AsType[*net.DNSError](err); ok && dnsError.IsNotFound {
			line.Error = "not found"
		} else if err != nil {
			line.Error = err.Error()
		}
		_ = json.NewEncoder(os.Stdout).Encode(line)
	}
}
