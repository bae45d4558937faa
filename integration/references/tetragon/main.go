// Calls a node as `tetra` does, with Tetragon's own generated client, and prints each answer as a line of JSON.
// Usage: tetragon-client SOCKET BINARY-REGEX
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/cilium/tetragon/api/v1/tetragon"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func show(message proto.Message) {
	fmt.Println(string(must(protojson.MarshalOptions{UseProtoNames: true}.Marshal(message))))
}

func main() {
	ctx := context.Background()
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	client := tetragon.NewFineGuidanceSensorsClient(must(grpc.NewClient("unix://"+os.Args[1], plain)))
	filter := &tetragon.Filter{BinaryRegex: os.Args[2:]}
	events := must(client.GetEvents(ctx, &tetragon.GetEventsRequest{AllowList: []*tetragon.Filter{filter}}))
	// After the header, the stream has all later events.
	must(events.Header())
	show(must(client.GetVersion(ctx, &tetragon.GetVersionRequest{})))
	show(must(client.GetHealth(ctx, &tetragon.GetHealthStatusRequest{})))
	show(must(client.ListTracingPolicies(ctx, &tetragon.ListTracingPoliciesRequest{})))
	for {
		show(must(events.Recv()))
	}
}
