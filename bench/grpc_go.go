// A closed-loop gRPC load generator for kvorum and etcd. grpc_go.py builds and runs it.
//
// It reads a job as JSON from its first argument, warms up, prints a line, measures, prints the
// number of samples, and then writes their start and end times as little-endian int64 nanoseconds.
// It exits when standard input is closed. Any status other than OK ends it with an error.
//
// Messages are raw bytes, so the program needs no generated code and spends no time on decoding.
package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
)

type job struct {
	Address, CA, Token                                            string
	Put, Get, Watch                                               string // method paths
	BidirectionalWatch                                            bool
	Operation                                                     string // put, get or watch
	Connections, InFlight, Keys, ValueBytes, Watches, CallTimeout int
	Seconds, WarmUpSeconds                                        float64
}

type rawCodec struct{}

func (rawCodec) Marshal(v interface{}) ([]byte, error)      { return v.([]byte), nil }
func (rawCodec) Unmarshal(data []byte, v interface{}) error { *v.(*[]byte) = data; return nil }
func (rawCodec) Name() string                               { return "proto" }

// marker starts each value that is put to the watched key. The number of the worker follows it.
var marker = []byte("<kvorum-bench event>")

type load struct {
	job
	connections []*grpc.ClientConn
	context     context.Context
	started     time.Time
	values      [][]byte // by worker
}

func check(err error, action string) {
	if err != nil {
		log.Fatalf("%s failed: %v", action, err)
	}
}

// field appends a length-delimited protobuf field to message.
func field(message []byte, number byte, content []byte) []byte {
	message = binary.AppendUvarint(append(message, number<<3|2), uint64(len(content)))
	return append(message, content...)
}

func newLoad(j job) *load {
	l := &load{job: j, context: context.Background(), started: time.Now()}
	security := grpc.WithInsecure()
	if j.CA != "" {
		tls, err := credentials.NewClientTLSFromFile(j.CA, "")
		check(err, "reading the CA")
		security = grpc.WithTransportCredentials(tls)
	}
	if j.Token != "" {
		l.context = metadata.AppendToOutgoingContext(l.context, "authorization", "Bearer "+j.Token)
	}
	codec := grpc.WithDefaultCallOptions(grpc.ForceCodec(rawCodec{}))
	for i := 0; i < j.Connections; i++ {
		connection, err := grpc.Dial(j.Address, security, codec)
		check(err, "connecting")
		l.connections = append(l.connections, connection)
	}
	for i := 0; i < j.InFlight; i++ {
		value := make([]byte, j.ValueBytes)
		rand.Read(value)
		l.values = append(l.values, value)
	}
	return l
}

func (l *load) timeout() time.Duration { return time.Duration(l.CallTimeout) * time.Second }

func (l *load) call(worker int, method string, request []byte) (reply []byte) {
	ctx, cancel := context.WithTimeout(l.context, l.timeout())
	defer cancel()
	check(l.connections[worker%len(l.connections)].Invoke(ctx, method, request, &reply), method)
	return reply
}

// keyRequests returns a function that yields the encoded keys in shuffled order, endlessly.
func (l *load) keyRequests() func() []byte {
	var requests [][]byte
	for _, number := range rand.New(rand.NewSource(time.Now().UnixNano())).Perm(l.Keys) {
		request := field(nil, 1, []byte(fmt.Sprintf("key/%012d", number)))
		requests = append(requests, request[:len(request):len(request)]) // append must copy it
	}
	var next atomic.Int64
	return func() []byte { return requests[next.Add(1)%int64(len(requests))] }
}

func (l *load) puts() func(int) {
	next := l.keyRequests()
	return func(worker int) { l.call(worker, l.Put, field(next(), 2, l.values[worker])) }
}

func (l *load) gets() func(int) {
	next := l.keyRequests()
	return func(worker int) {
		if request := next(); len(l.call(worker, l.Get, request)) < l.ValueBytes {
			log.Fatalf("the reply for %q contains no value", request[2:])
		}
	}
}

// watchedPuts opens the watches. It returns an operation that puts a value and waits until every
// watch has received it, so that the server cannot fall behind with its events.
func (l *load) watchedPuts() func(int) {
	key := field(nil, 1, []byte(fmt.Sprintf("watched/%d", os.Getpid())))
	received := make([]atomic.Int64, l.InFlight)
	delivered := make([]chan struct{}, l.InFlight)
	requests := make([][]byte, l.InFlight)
	for worker, value := range l.values {
		binary.LittleEndian.PutUint32(value[copy(value, marker):], uint32(worker))
		requests[worker] = field(append([]byte(nil), key...), 2, value)
		delivered[worker] = make(chan struct{}, 1)
	}
	for i := 0; i < l.Watches; i++ {
		go receive(l.openWatch(i, key), func(worker uint32) {
			if received[worker].Add(1)%int64(l.Watches) == 0 {
				delivered[worker] <- struct{}{}
			}
		})
	}
	return func(worker int) {
		l.call(worker, l.Put, requests[worker])
		timer := time.NewTimer(l.timeout())
		defer timer.Stop()
		select {
		case <-delivered[worker]:
		case <-timer.C:
			log.Fatalf("an event did not reach all %d watches within %v", l.Watches, l.timeout())
		}
	}
}

// openWatch starts a watch on its own stream and waits for the server's confirmation.
func (l *load) openWatch(number int, request []byte) grpc.ClientStream {
	timer := time.AfterFunc(l.timeout(), func() { log.Fatalf("watch %d was not confirmed", number) })
	defer timer.Stop()
	if l.BidirectionalWatch {
		request = field(nil, 1, request)
	}
	kind := &grpc.StreamDesc{ServerStreams: true, ClientStreams: l.BidirectionalWatch}
	stream, err := l.connections[number%len(l.connections)].NewStream(l.context, kind, l.Watch)
	check(err, l.Watch)
	check(stream.SendMsg(request), l.Watch)
	var confirmation []byte
	check(stream.RecvMsg(&confirmation), l.Watch)
	return stream
}

// receive calls onEvent with the worker number of each event on the stream.
func receive(stream grpc.ClientStream, onEvent func(uint32)) {
	for {
		var message []byte
		check(stream.RecvMsg(&message), "a watch")
		for at := bytes.Index(message, marker); at >= 0; at = bytes.Index(message, marker) {
			message = message[at+len(marker):]
			onEvent(binary.LittleEndian.Uint32(message))
		}
	}
}

// run repeats the operation in every worker, and returns the start and end time of each repetition.
func (l *load) run(operation func(int), seconds float64) (samples [][2]int64) {
	until := time.Since(l.started) + time.Duration(seconds*float64(time.Second))
	byWorker := make([][][2]int64, l.InFlight)
	var workers sync.WaitGroup
	for worker := range byWorker {
		workers.Add(1)
		go func(worker int) {
			defer workers.Done()
			for now := time.Since(l.started); now < until; {
				began := now
				operation(worker)
				now = time.Since(l.started)
				byWorker[worker] = append(byWorker[worker], [2]int64{int64(began), int64(now)})
			}
		}(worker)
	}
	workers.Wait()
	for _, own := range byWorker {
		samples = append(samples, own...)
	}
	return samples
}

func main() {
	debug.SetGCPercent(800) // leave the CPU time to the servers
	var j job
	check(json.Unmarshal([]byte(os.Args[1]), &j), "parsing the job")
	l := newLoad(j)
	operations := map[string]func() func(int){"put": l.puts, "get": l.gets, "watch": l.watchedPuts}
	operation := operations[j.Operation]()
	l.run(operation, j.WarmUpSeconds)
	fmt.Println("measuring")
	samples := l.run(operation, j.Seconds)
	fmt.Println(len(samples))
	output := bufio.NewWriter(os.Stdout)
	check(binary.Write(output, binary.LittleEndian, samples), "writing the samples")
	check(output.Flush(), "writing the samples")
	_, err := io.Copy(io.Discard, os.Stdin)
	check(err, "reading standard input")
}
