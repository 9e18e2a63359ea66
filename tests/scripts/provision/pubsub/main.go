// Serves Google's Pub/Sub fake. Usage: pstest ADDRESS TLS_ADDRESS CERTIFICATE KEY
//
// The fake speaks only gRPC. The Rust client administers over REST, so this adds those calls on the same port.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"time"

	pb "cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
	"cloud.google.com/go/pubsub/v2/pstest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// rest adapts a gRPC method. The path supplies the request's field of that name.
func rest[In, Out proto.Message](field protoreflect.Name, call func(context.Context, In) (Out, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var zero In
		request := zero.ProtoReflect().New()
		if body, _ := io.ReadAll(r.Body); len(body) > 0 {
			if err := protojson.Unmarshal(body, request.Interface()); err != nil {
				http.Error(w, err.Error(), http.StatusBadRequest)
				return
			}
		}
		name, _, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/v1/"), ":")
		request.Set(request.Descriptor().Fields().ByName(field), protoreflect.ValueOfString(name))
		response, err := call(r.Context(), request.Interface().(In))
		if err != nil {
			code, label := http.StatusBadRequest, "INVALID_ARGUMENT"
			if status.Code(err) == codes.NotFound {
				code, label = http.StatusNotFound, "NOT_FOUND"
			}
			http.Error(w, fmt.Sprintf(`{"error": {"code": %d, "status": %q, "message": %q}}`, code, label, err), code)
			return
		}
		fmt.Fprint(w, protojson.Format(response))
	}
}

func main() {
	fake := pstest.NewServerWithAddress("127.0.0.1:0")
	service := &pubsub{GServer: &fake.GServer}
	rpc := grpc.NewServer(grpc.MaxRecvMsgSize(16 << 20))
	pb.RegisterPublisherServer(rpc, service)
	pb.RegisterSubscriberServer(rpc, service)

	const topic, subscription = "/v1/projects/{project}/topics/{name}", "/v1/projects/{project}/subscriptions/{name}"
	http.Handle("/", rpc)
	http.Handle("PUT "+topic, rest("name", service.CreateTopic))
	http.Handle("POST "+topic, rest("topic", service.Publish))
	http.Handle("PUT "+subscription, rest("name", service.CreateSubscription))
	http.Handle("GET "+subscription, rest("subscription", service.GetSubscription))
	http.Handle("POST "+subscription, rest("subscription", service.Seek))
	http.Handle("DELETE "+subscription, rest("subscription", service.DeleteSubscription))
	// Pub/Sub has no call that counts a backlog.
	http.HandleFunc("GET /unacknowledged/{topic...}", func(w http.ResponseWriter, r *http.Request) {
		count := 0
		for _, message := range fake.Messages() {
			if message.Topic == r.PathValue("topic") && message.Acks == 0 {
				count++
			}
		}
		fmt.Fprint(w, count)
	})

	go func() { log.Fatal(http.ListenAndServeTLS(os.Args[2], os.Args[3], os.Args[4], nil)) }()
	server := http.Server{Addr: os.Args[1], Protocols: new(http.Protocols)}
	// Like Pub/Sub, drop a dead connection. The fake would deliver to its streams for ever.
	server.HTTP2 = &http.HTTP2Config{SendPingTimeout: 10 * time.Second, PingTimeout: 5 * time.Second}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	log.Fatal(server.ListenAndServe())
}
