package main

import (
	"context"
	"sync"
	"time"

	pb "cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
	"cloud.google.com/go/pubsub/v2/pstest"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

// pubsub ends the streams of a deleted subscription with NOT_FOUND. The fake leaves them open and silent.
type pubsub struct {
	*pstest.GServer
	// The subscription of each open *pull.
	pulls sync.Map
}

type pull struct {
	pb.Subscriber_StreamingPullServer
	server *pubsub
	end    context.CancelCauseFunc
}

func (p *pull) Recv() (*pb.StreamingPullRequest, error) {
	request, err := p.Subscriber_StreamingPullServer.Recv()
	if name := request.GetSubscription(); name != "" {
		p.server.pulls.Store(p, name)
	}
	return request, err
}

// Send removes a message soon after its last delivery. The fake would keep it, and block its ordering key for ever.
func (p *pull) Send(response *pb.StreamingPullResponse) error {
	value, _ := p.server.pulls.Load(p)
	name, _ := value.(string)
	for _, message := range response.ReceivedMessages {
		if attempt, id := message.DeliveryAttempt, message.AckId; attempt > 1 {
			time.AfterFunc(2*time.Second, func() { p.server.removeIfSpent(name, id, attempt) })
		}
	}
	return p.Subscriber_StreamingPullServer.Send(response)
}

func (s *pubsub) removeIfSpent(name, ackID string, attempt int32) {
	ctx := context.Background()
	settings, err := s.GetSubscription(ctx, &pb.GetSubscriptionRequest{Subscription: name})
	if err == nil && attempt >= settings.GetDeadLetterPolicy().GetMaxDeliveryAttempts() {
		// This fails only if the subscription has just been deleted.
		_, _ = s.Acknowledge(ctx, &pb.AcknowledgeRequest{Subscription: name, AckIds: []string{ackID}})
	}
}

func (s *pubsub) StreamingPull(stream pb.Subscriber_StreamingPullServer) error {
	ctx, end := context.WithCancelCause(stream.Context())
	p := &pull{stream, s, end}
	defer s.pulls.Delete(p)
	go func() { end(s.GServer.StreamingPull(p)) }()
	<-ctx.Done()
	return context.Cause(ctx)
}

func (s *pubsub) DeleteSubscription(ctx context.Context, request *pb.DeleteSubscriptionRequest) (*emptypb.Empty, error) {
	response, err := s.GServer.DeleteSubscription(ctx, request)
	for p, name := range s.pulls.Range {
		if name == request.Subscription {
			p.(*pull).end(status.Error(codes.NotFound, "the subscription was deleted"))
		}
	}
	return response, err
}
