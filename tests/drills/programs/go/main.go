// Command client calls the agent on localhost with the official Go client and its default settings.
//
// Usage: client NODE ADDRESS, where both describe this host. It prints one line for each step, which starts with "ok"
// or "FAIL". All names start with NODE, so several hosts can run it at once.
package main

import (
	"fmt"
	"os"
	"reflect"
	"runtime"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/consul/api"
)

var (
	node, address string
	client        *api.Client
)

func main() {
	node, address = os.Args[1], os.Args[2]
	client = must(api.NewClient(api.DefaultConfig()))
	var group sync.WaitGroup
	for _, step := range []func(){
		agent, ttlCheck, activeChecks, catalog, blockingHealth, preparedQuery,
		keys, transaction, session, lock, semaphore, event, status, operator,
	} {
		group.Go(func() { run(step) })
	}
	group.Wait()
}

func run(step func()) {
	name := strings.TrimPrefix(runtime.FuncForPC(reflect.ValueOf(step).Pointer()).Name(), "main.")
	defer func() {
		if failure := recover(); failure != nil {
			fmt.Println("FAIL", name, failure)
		} else {
			fmt.Println("ok", name)
		}
	}()
	step()
}

// fail ends the step and reports the line that called the caller.
func fail(format string, values ...any) {
	_, file, line, _ := runtime.Caller(2)
	panic(fmt.Sprintf("%s:%d: ", file[strings.LastIndex(file, "/")+1:], line) + fmt.Sprintf(format, values...))
}

func check(err error) {
	if err != nil {
		fail("%v", err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		fail("%v", err)
	}
	return value
}

// result returns the value of a call that also returns metadata.
func result[T, M any](value T, _ M, err error) T {
	if err != nil {
		fail("%v", err)
	}
	return value
}

func equal[T any](got, want T) {
	if !reflect.DeepEqual(got, want) {
		fail("got %+v, want %+v", got, want)
	}
}

// eventually waits for a value, because an agent and the catalog follow each other with a delay.
func eventually[T any](get func() T, want T) {
	deadline := time.Now().Add(30 * time.Second)
	for got := get(); !reflect.DeepEqual(got, want); got = get() {
		if time.Now().After(deadline) {
			fail("timed out: got %+v, want %+v", got, want)
		}
		time.Sleep(100 * time.Millisecond)
	}
}
