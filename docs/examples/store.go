// This program writes, reads and watches a key through kvorum.v1.Store.
// docs/guide/other-languages.md shows how to generate the stubs.
package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "example.com/app/kvorumpb"
)

var errUnknownOutcome = errors.New("the write may have been applied")

// put retries a write. Its request id ensures that the write is applied only once.
// The error wraps errUnknownOutcome if any attempt may have been applied.
func put(store pb.StoreClient, request *pb.PutRequest) (*pb.PutResult, error) {
	mayBeApplied := false
	for attempt := 1; ; attempt++ {
		var trailer metadata.MD
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		result, err := store.Put(ctx, request, grpc.Trailer(&trailer))
		cancel()
		if err == nil {
			return result, nil
		}
		reason := trailer.Get("kvorum-error")
		mayBeApplied = mayBeApplied || len(reason) == 0 || reason[0] == "UNKNOWN_OUTCOME"
		code := status.Code(err)
		if attempt == 5 || code != codes.Unavailable && code != codes.DeadlineExceeded {
			if mayBeApplied {
				err = errors.Join(errUnknownOutcome, err)
			}
			return nil, err
		}
	}
}

func main() {
	credentials := grpc.WithTransportCredentials(insecure.NewCredentials())
	conn, err := grpc.NewClient("127.0.0.1:7400", credentials)
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	store := pb.NewStoreClient(conn)

	key := []byte("greeting")
	if _, err := put(store, &pb.PutRequest{Key: key, Value: []byte("hello"), RequestId: rand.Text()}); err != nil {
		log.Fatal(err)
	}
	found, err := store.Get(context.Background(), &pb.GetRequest{Key: key})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(string(found.Item.Value))

	watch, err := store.Watch(context.Background(), &pb.WatchRequest{Key: key, FromRevision: found.Revision + 1})
	for err == nil {
		var message *pb.Changes
		if message, err = watch.Recv(); err == nil {
			for _, change := range message.Changes {
				fmt.Println(change.Kind, string(change.Item.Value))
			}
		}
	}
	log.Fatal(err)
}
