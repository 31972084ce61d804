// A closed-loop load generator that uses etcd's Go client with all endpoints, as applications do.
// go_client.py builds and runs it:
//
//	etcd_go ENDPOINTS WORKLOAD IN_FLIGHT SECONDS KEYS
//
// It prints a line, measures, prints the number of samples, and writes their start and end times as
// little-endian int64 nanoseconds. It exits when standard input is closed.
// Any failed or wrong response ends the program.
package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

const (
	podPrefix  = "/registry/pods/"
	namespaces = 20
	podBytes   = 2048
	pageKeys   = 500
	putKeys    = 100000
	putBytes   = 256
)

// A workload returns the operation that one worker repeats.
type workload func(worker int) func()

type load struct {
	client   *clientv3.Client
	ctx      context.Context
	workers  int
	pods     int
	random   []byte
	finished func(operations int) // waits for work that belongs to the measurement
	sessions []*concurrency.Session
}

func must[T any](result T, err error) T {
	check(err)
	return result
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func expect(what string, got, wanted int) {
	if got != wanted {
		log.Fatalf("got %d %s, expected %d", got, what, wanted)
	}
}

func podKey(number int) string {
	return fmt.Sprintf("%sns-%02d/pod-%08d", podPrefix, number%namespaces, number)
}

// value returns incompressible bytes.
func (l *load) value(size int) string {
	return string(l.random[rand.Intn(len(l.random)-size):][:size])
}

func (l *load) put() {
	must(l.client.Put(l.ctx, fmt.Sprintf("%016d", rand.Intn(putKeys)), l.value(putBytes)))
}

func (l *load) get() {
	expect("keys", len(must(l.client.Get(l.ctx, podKey(rand.Intn(l.pods)))).Kvs), 1)
}

// prefix reads the five pods of a namespace whose numbers differ in the last two digits.
func (l *load) prefix() {
	key := podKey(rand.Intn(l.pods))
	must(l.client.Get(l.ctx, key[:len(key)-2], clientv3.WithPrefix()))
}

// list reads all pods in pages at one revision.
func (l *load) list() {
	options := []clientv3.OpOption{
		clientv3.WithRange(clientv3.GetPrefixRangeEnd(podPrefix)), clientv3.WithLimit(pageKeys),
	}
	page := must(l.client.Get(l.ctx, podPrefix, options...))
	options = append(options, clientv3.WithRev(page.Header.Revision))
	listed := len(page.Kvs)
	for page.More {
		page = must(l.client.Get(l.ctx, string(page.Kvs[len(page.Kvs)-1].Key)+"\x00", options...))
		listed += len(page.Kvs)
	}
	expect("keys", listed, l.pods)
}

// count also writes a key, so that each count is of another revision.
func (l *load) count() {
	response := must(l.client.Get(l.ctx, podPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly()))
	expect("keys", int(response.Count), l.pods)
	must(l.client.Put(l.ctx, "other", "x"))
}

// update replaces pods by compare-and-swap, until a watch has received every change.
func (l *load) update() workload {
	listed := must(l.client.Get(l.ctx, podPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly()))
	start := clientv3.WithRev(listed.Header.Revision + 1)
	watch := l.client.Watch(l.ctx, podPrefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), start)
	var events atomic.Int64
	go func() {
		for response := range watch {
			check(response.Err())
			events.Add(int64(len(response.Events)))
		}
	}()
	l.finished = func(operations int) {
		for int(events.Load()) < operations {
			check(l.ctx.Err())
			time.Sleep(time.Millisecond)
		}
	}
	return func(worker int) func() {
		share := l.pods / l.workers
		pods := listed.Kvs
		return func() {
			pod := pods[rand.Intn(share)*l.workers+worker]
			key := string(pod.Key)
			response := must(l.client.Txn(l.ctx).
				If(clientv3.Compare(clientv3.ModRevision(key), "=", pod.ModRevision)).
				Then(clientv3.OpPut(key, l.value(podBytes))).
				Else(clientv3.OpGet(key)).
				Commit())
			if !response.Succeeded {
				log.Fatalf("the update of %s conflicts", key)
			}
			pod.ModRevision = response.Header.Revision
		}
	}
}

func (l *load) session() *concurrency.Session {
	l.sessions = append(l.sessions, must(concurrency.NewSession(l.client)))
	return l.sessions[len(l.sessions)-1]
}

func (l *load) lock(worker int) func() {
	session, name := l.session(), fmt.Sprintf("/locks/%d", worker)
	return func() {
		mutex := concurrency.NewMutex(session, name)
		check(mutex.Lock(l.ctx))
		check(mutex.Unlock(l.ctx))
	}
}

func (l *load) keepAlive(int) func() {
	lease := l.session().Lease()
	return func() { must(l.client.KeepAliveOnce(l.ctx, lease)) }
}

func (l *load) prepare(name string) workload {
	switch name {
	case "update":
		return l.update()
	case "lock":
		return l.lock
	case "keepalive":
		return l.keepAlive
	case "mixed":
		go func() {
			for {
				l.list()
			}
		}()
	}
	operation := map[string]func(){
		"put": l.put, "get": l.get, "mixed": l.get, "prefix": l.prefix, "list": l.list, "count": l.count,
	}[name]
	if operation == nil {
		log.Fatalf("unknown workload %q", name)
	}
	return func(int) func() { return operation }
}

func (l *load) concurrently(work func(worker int)) {
	var group sync.WaitGroup
	for worker := 0; worker < l.workers; worker++ {
		group.Add(1)
		go func(worker int) {
			defer group.Done()
			work(worker)
		}(worker)
	}
	group.Wait()
}

// measure returns the start and end of each operation in nanoseconds.
func (l *load) measure(of workload, duration time.Duration) []int64 {
	operations, times := make([]func(), l.workers), make([][]int64, l.workers)
	for worker := range operations {
		operations[worker] = of(worker)
	}
	fmt.Println("started")
	origin := time.Now()
	l.concurrently(func(worker int) {
		for began := time.Duration(0); began < duration; {
			began = time.Since(origin)
			operations[worker]()
			ended := time.Since(origin)
			times[worker] = append(times[worker], int64(began), int64(ended))
			began = ended
		}
	})
	var all []int64
	for _, own := range times {
		all = append(all, own...)
	}
	if l.finished != nil {
		l.finished(len(all) / 2)
		all[len(all)-1] = int64(time.Since(origin))
	}
	return all
}

func main() {
	duration := must(time.ParseDuration(os.Args[4] + "s"))
	ctx, cancel := context.WithTimeout(context.Background(), duration+2*time.Minute)
	defer cancel()
	endpoints := strings.Split(os.Args[1], ",")
	l := load{
		client:  must(clientv3.New(clientv3.Config{Endpoints: endpoints})),
		ctx:     ctx,
		workers: must(strconv.Atoi(os.Args[3])),
		pods:    must(strconv.Atoi(os.Args[5])),
		random:  make([]byte, 4<<20),
	}
	rand.Seed(time.Now().UnixNano())
	rand.Read(l.random)
	if os.Args[2] == "fill" {
		l.concurrently(func(worker int) {
			for number := worker; number < l.pods; number += l.workers {
				must(l.client.Put(ctx, podKey(number), l.value(podBytes)))
			}
		})
		return
	}
	for range endpoints {
		l.get() // Connect before the measurement.
	}
	times := l.measure(l.prepare(os.Args[2]), duration)
	fmt.Println(len(times) / 2)
	// A lease that expires later would disturb another measurement.
	for _, session := range l.sessions {
		check(session.Close())
	}
	check(binary.Write(os.Stdout, binary.LittleEndian, times))
	must(io.Copy(io.Discard, os.Stdin))
}
